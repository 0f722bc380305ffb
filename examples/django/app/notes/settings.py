import os
from pathlib import Path


def secret(name):
    return Path("/run/secrets", name).read_text().strip()


SECRET_KEY = secret("secret_key")
ALLOWED_HOSTS = [os.environ["DOMAIN"], "localhost"]
# The router ends HTTPS, and sets this header.
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
CSRF_COOKIE_SECURE = True

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "db",
        "NAME": "notes",
        "USER": "notes",
        "PASSWORD": secret("db_password"),
        "OPTIONS": {"connect_timeout": 3},
    }
}
RQ_QUEUES = {"default": {"URL": "redis://redis?socket_connect_timeout=3"}}
MEDIA_ROOT = "/srv/uploads"

INSTALLED_APPS = ["notes", "django_rq", "django.contrib.auth", "django.contrib.contenttypes"]
MIDDLEWARE = ["django.middleware.security.SecurityMiddleware", "django.middleware.csrf.CsrfViewMiddleware"]
ROOT_URLCONF = "notes.urls"
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TIME_ZONE = "UTC"
# Without DEBUG, Django would only mail its errors.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "WARNING"},
}
