"""examples/django with the real Django, gunicorn, RQ, PostgreSQL, Redis, Traefik and restic."""

import hashlib
import re

import pytest
from urllib3 import encode_multipart_formdata

from tests.examples import images, story

pytestmark = [pytest.mark.slow, pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(1500)]

TOKEN = "t" * 32
MIGRATION = """
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("notes", "0001_initial")]
    operations = [migrations.AddField("note", "stars", models.IntegerField(db_default=0))]
"""


class Django(story.Example):
    name, domain = "django", "notes.test"
    database, backed_up = "notes_db", ("notes_db", "notes_web")

    def load_images(self):
        requirements = self.folder / "app/requirements.txt"
        steps = [
            lambda: self.load(
                "python:3.15-slim", images.python(self.directory, requirements), [story.BUILDER]
            ),
            self.load_router,
            lambda: self.load("postgres:17", images.postgres(self.directory)),
            lambda: self.load("redis:8", images.redis(self.directory)),
        ]
        story.side_by_side(lambda step: step(), steps)

    def change(self):
        (self.folder / "app/notes/migrations/0002_stars.py").write_text(MIGRATION)
        self.edit(
            "app/notes/models.py",
            "    checksum =",
            "    stars = models.IntegerField(db_default=0)\n    checksum =",
        )
        self.edit("app/notes/models.py", "update(checksum", "update(stars=5, checksum")
        self.edit("app/notes/templates/index.html", "</code>", "</code> {{ note.stars }} stars")

    def is_changed(self):
        """A new note gets its checksum from the worker, and in the second release five stars."""
        name = self.write_one()
        done = f">{name}</a> <code>{hashlib.sha256(name.encode()).hexdigest()}</code>(.*)</li>"
        return self.until(lambda: re.search(done, self.request("/")), "the worker")[1] == " 5 stars"

    def damage(self):
        """The worker takes the release, and the web servers do not."""
        self.edit("app/notes/models.py", "stars=5", "stars=1")
        self.edit("app/notes/wsgi.py", "from django", "import forgotten\nfrom django")
        return "Worker failed to boot"

    def write(self, name):
        body, kind = encode_multipart_formdata({"text": name, "file": (f"{name}.txt", name)})
        headers = {"Cookie": f"csrftoken={TOKEN}", "X-CSRFToken": TOKEN, "Origin": f"https://{self.domain}"}
        self.request("/", body, {"Content-Type": kind, **headers}, status=302)

    def rows(self):
        return {name: path for path, name in re.findall(r'href="(/files/\d+)">(\w+)<', self.request("/"))}


def test_nothing_acknowledged_is_lost(tmp_path):
    with story.running(Django, tmp_path) as example:
        story.live_through(example)
