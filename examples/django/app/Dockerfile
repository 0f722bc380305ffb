FROM python:3.15-slim
WORKDIR /app
COPY requirements.txt .
# A new volume gets the owner that its folder has in the image.
RUN pip install --no-cache-dir -r requirements.txt && mkdir -p /srv/uploads && chown nobody /srv/uploads
ENV DJANGO_SETTINGS_MODULE=notes.settings PYTHONUNBUFFERED=1
USER nobody
CMD ["gunicorn", "--bind", ":8000", "--threads", "4", "notes.wsgi"]
COPY . .
