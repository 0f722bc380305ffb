"""examples/wordpress with the real WordPress, PHP, Apache, MariaDB, Traefik and restic."""

import base64
import xmlrpc.client
from urllib.parse import urlencode, urlsplit
from xml.parsers.expat import ExpatError

import pytest

from tests.examples import images, story

pytestmark = [pytest.mark.slow, pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(2400)]

PASSWORD = "a password of the editor"
INSTALLER = "/wp-admin/install.php"


class WordPress(story.Example):
    name, domain, typed = "wordpress", "blog.test", "typed\ntyped\n"
    database, backed_up = "blog_db", ("blog_db", "blog_wordpress")
    timeout_seconds = 120

    def load_images(self):
        self.load("mariadb:11.8", images.mariadb(self.directory))
        self.load("wordpress:apache", images.wordpress())
        self.load_router()

    def install(self):
        for path in (INSTALLER, "/wp-admin//install.php", "/wp-admin/%69nstall.php", f"{INSTALLER}/x"):
            self.request(path, status=401)
        form = {"weblog_title": "Blog", "user_name": "editor", "admin_email": "editor@blog.test"}
        form |= {"admin_password": PASSWORD, "admin_password2": PASSWORD}
        headers = {
            "Authorization": f"Basic {base64.b64encode(b'admin:typed').decode()}",
            "Content-Type": "application/x-www-form-urlencoded",
        }
        assert "Success!" in self.request(f"{INSTALLER}?step=2", urlencode(form), headers)

    def change(self):
        self.edit("theme/index.php", "A theme of my own", "The second release")

    def is_changed(self):
        arguments = self.lab.swarmlet("service", "inspect", "-f", "{{.Spec.TaskTemplate}}", self.database)
        return "The second release" in self.request("/") and "max-connections" not in arguments

    def damage(self):
        """The database takes the release, and WordPress does not."""
        self.edit("compose.yaml", "mariadb:11.8", "mariadb:11.8\n    command: mariadbd --max-connections 99")
        self.edit("theme/index.php", "The second release", "<?php forgotten(); ?>")
        return "Call to undefined function forgotten"

    def call(self, method, *arguments):
        body = xmlrpc.client.dumps((1, "editor", PASSWORD, *arguments), method)
        try:
            return xmlrpc.client.loads(self.request("/xmlrpc.php", body, {"Content-Type": "text/xml"}))[0][0]
        except (xmlrpc.client.Error, ExpatError) as error:
            raise story.Unanswered(repr(error)) from error

    def write(self, name):
        upload = self.call(
            "wp.uploadFile", {"name": f"{name}.txt", "type": "text/plain", "bits": name.encode()}
        )
        self.call("wp.newPost", {"post_title": name, "post_content": upload["url"], "post_status": "publish"})

    def rows(self):
        posts = self.call("wp.getPosts", {"number": 100_000}, ["post_title", "post_content"])
        return {post["post_title"]: urlsplit(post["post_content"]).path for post in posts}


def restore_without_the_host(example):
    """One host has both volumes, and is lost for good."""
    (task,) = example.lab.tasks("blog_wordpress")
    if example.data_host() != task["Node"]:
        example.shell(f"swarmlet volume move blog_db {task['Node']}")
    example.until(example.write_one, "a write")
    saved = example.until(example.rows, "the rows").keys() & example.acknowledged.keys()
    example.shell(f"swarmlet backup now {' '.join(example.backed_up)}")
    example.power_off(task["Node"])
    example.until(lambda: "Down" in example.lab.swarmlet("node", "ls"), "a node that is down")

    example.shell(example.readme()[-1])

    example.check("restored on another host", saved, uploads=True)
    assert example.is_changed()


def test_nothing_acknowledged_is_lost(tmp_path):
    with story.running(WordPress, tmp_path) as example:
        story.live_through(example)
        restore_without_the_host(example)
