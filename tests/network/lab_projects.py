"""Compose projects on a lab, and a client of the application that takes uploads in them."""

from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection, HTTPException

from tests.e2e.labs import Commands
from tests.unit.compose.up.temporary_projects import write

WAIT_SECONDS = 240.0
"""Only a test that fails waits this long."""
WEB_PORT, MEDIA_PORT = 8081, 8082


class Uploader:
    """Stores uploads through the service at WEB_PORT, which shares a folder with that at MEDIA_PORT."""

    def __init__(self, address):
        self.address, self.uploads = address, []

    def get(self, path, port=WEB_PORT):
        """The text of the answer, or its status if that is not 200. None without an answer."""
        connection = HTTPConnection(self.address, port, timeout=20)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.read().decode().strip() if response.status == 200 else response.status
        except OSError, HTTPException:
            return None
        finally:
            connection.close()

    def first_answer(self, path, port=WEB_PORT):
        """Returns the first response. Only unanswered requests are retried, so a wrong response is seen."""
        return Commands.until(lambda: self.get(path, port), f"an answer to {path}", timeout=WAIT_SECONDS)

    def upload(self):
        name = f"upload{len(self.uploads)}"
        assert self.first_answer(f"/cgi-bin/upload?{name}") == "stored"
        self.uploads.append(name)

    def check(self, theme):
        """Asserts that `theme` is served, adds an upload, and checks that both services serve all uploads."""
        assert self.first_answer("/theme") == theme
        self.upload()
        assert [self.first_answer(f"/uploads/{name}") for name in self.uploads] == self.uploads
        Commands.until(
            lambda: [self.get(f"/{name}", MEDIA_PORT) for name in self.uploads] == self.uploads,
            "all media",
            timeout=WAIT_SECONDS,
        )


class Project(Uploader):
    """A folder with these files, which has the project's name."""

    def __init__(self, lab, folder, files):
        super().__init__(lab.status()["manager1"]["address"].split(":")[0])
        self.lab, self.folder = lab, folder
        write(folder, files)
        for script in folder.glob("site/cgi-bin/*"):
            script.chmod(0o755)

    def up(self, files=None, *, folder=None, fails=False, flags=()):
        write(self.folder, files or {})
        words = ("compose", "--project-directory", str(folder or self.folder), "up", "--pull", "never")
        return self.lab.swarmlet(*words, *flags, errors=True, fails=fails, timeout=WAIT_SECONDS)

    def inside(self, service, script):
        return self.lab.swarmlet(
            "service", "exec", f"{self.folder.name}_{service}", "sh", "-c", script
        ).strip()

    def nodes(self, service):
        return sorted(task["Node"] for task in self.lab.tasks(f"{self.folder.name}_{service}"))

    def claims(self):
        rows = self.lab.rows("volume", "ls", "--filter", f"name={self.folder.name}_")
        return {row["Name"]: row["Node"] for row in rows if row["Claim"]}

    def down(self):
        self.lab.swarmlet("compose", "--project-directory", str(self.folder), "down", timeout=WAIT_SECONDS)

    def remove_and_release(self):
        """Removes the project and releases its volumes, or the next similar one would count as its rename."""
        self.down()
        for name in self.claims():
            self.lab.swarmlet("volume", "release", name)


@contextmanager
def projects(lab, directory):
    """Yields a function that makes a project from a name and files. All are removed at the end."""
    with ExitStack() as stack:

        def make(name, files):
            project = Project(lab, directory / name, files)
            stack.callback(project.remove_and_release)
            return project

        yield make
