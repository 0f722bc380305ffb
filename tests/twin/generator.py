"""Makes the steps of a seed: a small project, and what its owner does with it. Pure."""

import json
from itertools import count
from random import Random

from tests.twin.project import FILLED, MIGRATION, SUBMODULE, Project, Step

MOUNTS = {
    "named": "store",
    "anonymous": "",
    "external": "external",
    "absolute": "/state",
    "conf": "./conf:ro",
    "uploads": "./uploads",
    "data": "./data",
    "settings.ini": "./settings.ini:ro",
    "config.json": "./config.json",
    "app": ".",
    "dist": "./dist",
    "logs": "./logs",
    "public": "./public:ro",
    "public/media": "./public/media",
    "data/exports": "./data/exports",
    "uploads/thumbs": "./uploads/thumbs",
}
"""The sources by target. Other services than the first have a shared source read-only half of the time."""
_FILES = {
    "conf": ["conf/keep", "conf/site"],
    "uploads": ["uploads/keep", "uploads/default", "uploads/install"],
    "settings.ini": ["settings.ini"],
    "config.json": ["config.json"],
    "app": ["src/keep", "src/main", "uploads/keep"],
    "public": ["public/keep", "public/index"],
}
_NESTED = [
    ("data", "data/exports"),
    ("uploads", "uploads/thumbs"),
    ("public", "public/media"),
    ("app", "logs"),
]
_LISTS = {
    "dist": [("files", "dist"), ("files", "dist/*")],
    "uploads": [("files", "uploads/*.local"), ("data", "uploads/*.out")],
    "data": [("data", "data"), ("data", "data/*")],
    "logs": [("data", "logs")],
    "public/media": [("data", "public/media")],
    "uploads/thumbs": [("data", "uploads/thumbs")],
}
"""By mounted folder, what the owner may write into `x-swarmlet`."""
_HEALTHCHECK = {"test": ["CMD", "busybox", "test", "-e", "/dev/shm/ready"], "interval": "2s"}
UP = ("compose", "up")


def generate(seed: int, acts: int) -> list[Step]:
    """The steps, of which `acts` or a few more are commands."""
    story = _Story(seed)
    story.begin()
    while count_acts(story.steps) < acts:
        story.act()
    return story.steps


def count_acts(steps: list[Step]) -> int:
    return sum(step[0] == "compose" for step in steps)


class _Story:
    def __init__(self, seed: int) -> None:
        self.steps: list[Step] = []
        self._random = Random(seed)
        self._project = Project()
        self._numbers = count(1)
        self._is_new = True
        """Whether nothing has run yet."""

    def begin(self) -> None:
        if self._chance(0.2):
            self._add("without-git")
        names = ["web", *self._random.sample(["db", "worker"], self._random.choice([0, 1, 1, 1, 2]))]
        for name in names:
            self._add("service", name)
            for target in self._random.sample(list(MOUNTS), 3 if name == "web" else 1):
                self._mount(name, target)
        if self._chance(0.35):
            for target in self._random.choice(_NESTED):
                self._mount(self._random.choice(names), target)
        if self._chance(0.3):
            self._add("image", self._random.choice(names), FILLED)
        if "db" in names:
            self._add("needs", "web", "db")
            if self._chance(0.3):
                self._add("key", "db", "healthcheck", json.dumps(_HEALTHCHECK))
        if "worker" in names and self._chance(0.5):
            self._add("key", "worker", "profiles", '["tools"]')
        if self._chance(0.2):
            self._add("service", MIGRATION)
            self._add("image", MIGRATION, self._random.choice(["1", "unhealthy"]))
            self._add("needs", "web", MIGRATION)
            for name in (MIGRATION, "web"):
                self._add("mount", name, "named", MOUNTS["named"])
            self._add("writes", MIGRATION, "named")
        if self._chance(0.15):
            self._add("image", "web", "build")
            self._write("image/code.txt")
        if self._chance(0.3):
            self._write(".env")
        if self._chance(0.3):
            self._write("web.env")
            self._add("key", "web", "env_file", '"web.env"')
        if self._chance(0.15):
            self._add("with-network")
        if self._chance(0.25):
            self._move_from_compose()
        self._is_new = False
        self._deploy_new_mounts()

    def act(self) -> None:
        weights = {
            self._deploy_edit: 5,
            self._save: 5,
            self._restart: 2,
            self._run: 3,
            self._stop_and_start: 1,
            self._down_and_up: 1.5,
            self._clone: 2,
            self._take_turns: 2.5,
            self._build_late: 2,
            self._tidy: 1,
            self._list: 1,
            self._rename: 1.5,
            self._change_services: 1,
            self._roll_back: 1,
            self._scale: 0.5,
            self._copy: 0.5,
            self._ask: 1.5,
        }
        self._random.choices(list(weights), list(weights.values()))[0]()

    def _move_from_compose(self) -> None:
        """The project runs under Compose alone, the checkout gets ahead of it, and its data is imported."""
        if "uploads" not in self._project.services["web"].mounts and self._chance(0.6):
            self._mount("web", "uploads")
        if self._uses("external"):
            self._add("create-volume", "server")
        self._add("server", "up")
        for _ in range(self._random.randint(1, 4)):
            name = self._service()
            self._add("server", "exec", "-T", name, *self._program(name))
        if "uploads" in self._writable_folders("web") and self._chance(0.5):
            self._add("server", "exec", "-T", "web", "twin", "delete", "uploads/install")
        # Without git, nothing tells a file that the project has dropped from the server's data.
        if self._project.has_git:
            if (inner := self._inner_files()) and self._chance(0.5):
                self._add("remove", self._random.choice(inner))
            if self._chance(0.5):
                self._edit()
        if self._chance(0.3):
            self._add("clone")
        self._add("compose", "import")

    def _deploy_edit(self) -> None:
        self._edit()
        name = self._service()
        choices = [UP] * 4 + [(*UP, name), (*UP, "--no-deps", name), (*UP, "--force-recreate")]
        self._add(*self._random.choice([*choices, ("compose", "--profile", "tools", "up")]))

    def _save(self) -> None:
        name = self._service()
        if self._chance(0.15):
            self._edit()
        self._add("compose", "exec", "-T", name, *self._program(name))

    def _run(self) -> None:
        if self._chance(0.7):
            self._edit()
        name = self._service()
        flags = ["--no-deps"] if self._chance(0.6) else []
        flags += ["--build"] if self._project.services["web"].image == "build" else []
        flags += ["-e", "T_GIVEN=1"] if self._chance(0.2) else []
        self._add("compose", "run", "--rm", "-T", *flags, name, *self._program(name))

    def _restart(self) -> None:
        if self._chance(0.7):
            self._edit()
        self._add("compose", "restart", *self._some())

    def _stop_and_start(self) -> None:
        names = self._some()
        self._add("compose", "stop", *names)
        if self._chance(0.5):
            self._edit()
        self._add(*self._random.choice([("compose", "start", *names), ("compose", "start", *names), UP]))

    def _down_and_up(self) -> None:
        self._add("compose", "down", *(["--volumes"] if self._chance(0.3) else []))
        if self._chance(0.3):
            self._edit()
        self._add(*UP)

    def _clone(self) -> None:
        self._add("clone", *(["shallow"] if self._chance(0.5) else []))
        if self._chance(0.5):
            self._edit()
        self._add(*UP)

    def _take_turns(self) -> None:
        """One colleague deploys an ignored file. The other, who has the older one, deploys something else."""
        self._add("switch")
        if ignored := self._ignored_files():
            self._write(self._random.choice(ignored))
            self._add(*UP)
            self._add("switch")
        self._edit()
        self._add(*self._random.choice([UP, UP, UP, ("compose", "restart")]))

    def _build_late(self) -> None:
        """An ignored file appears in a folder that may have been missing so far."""
        folders = [each for each in ("dist", "data", "uploads", "public") if self._uses(each)]
        if folders:
            folder = "dist" if "dist" in folders and self._chance(0.7) else self._random.choice(folders)
            self._write(f"{folder}/late{next(self._numbers)}.local")
            self._add(*self._random.choice([UP, UP, UP, ("compose", "restart")]))

    def _tidy(self) -> None:
        """The owner removes an ignored file from this computer. The server still needs it."""
        written = {each for name in self._project.services for each in self._writable_folders(name)}
        if paths := [path for path in self._ignored_files() if path.rpartition("/")[0] in written]:
            self._add("tidy", self._random.choice(paths))
            self._add(*UP)

    def _list(self) -> None:
        if entries := [entry for folder in _LISTS if self._uses(folder) for entry in _LISTS[folder]]:
            self._add("list", *self._random.choice(entries))
            self._add(*UP)

    def _rename(self) -> None:
        name, number = self._service(), next(self._numbers)
        mounts = self._project.services[name].mounts
        if self._chance(0.3):
            self._add("compose", "--profile", "tools", "down")
            self._add("rename-folder")
        elif "named" in mounts and self._chance(0.5):
            self._add("mount", name, "named", f"store{number}")
        elif name != "web":
            self._add("rename", name, f"{name}{number}")
        else:
            self._move_file()
        if number % 2:
            # As scripts run a migration before they deploy.
            self._add("compose", "run", "--rm", "-T", "--no-deps", "--build", "web", "twin", "look")
        self._add(*UP, "--remove-orphans")

    def _change_services(self) -> None:
        name = self._service()
        if name != "web" and self._chance(0.5):
            self._add("drop", name)
            self._add(*UP, "--remove-orphans")
            return
        unused = [target for target in MOUNTS if target not in self._project.services[name].mounts]
        self._mount(name, self._random.choice(unused or ["conf"]))
        self._deploy_new_mounts()

    def _roll_back(self) -> None:
        self._add(*UP)
        self._add("version", "web", str(next(self._numbers)))
        self._edit()
        self._add(*UP)
        self._add("compose", "rollback")

    def _scale(self) -> None:
        name = self._service()
        if all(source.endswith(":ro") for source in self._project.services[name].mounts.values()):
            self._add(*UP, "--scale", f"{name}=2", name)
            self._add(*UP, name)

    def _copy(self) -> None:
        name = self._service()
        if folders := self._writable_folders(name):
            path = f"{self._random.choice(folders)}/copy.out"
            self._add("compose", "cp", f"task-{next(self._numbers)}", f"{name}:{path}")

    def _ask(self) -> None:
        self._add("compose", self._random.choice(["ps", "logs", "config", "ls", "build", "pull"]))

    def _edit(self) -> None:
        name, number = self._service(), str(next(self._numbers))
        files = self._editable_files()
        folders = sorted({path.rpartition("/")[0] for path in files} - {"", "image"})
        kind = self._random.choices(["change", "add", "remove", "image", "version"], [6, 1, 1, 2, 1])[0]
        if kind == "change" and files:
            self._write(self._random.choice(files))
        elif kind == "add" and folders:
            self._write(f"{self._random.choice(folders)}/new{number}")
        elif kind == "remove" and (inner := self._inner_files()):
            self._add("remove", self._random.choice(inner))
        elif kind == "image" and self._project.services[name].image in ("1", "2"):
            self._add("image", name, "2" if self._project.services[name].image == "1" else "1")
        else:
            self._add("version", name, number)

    def _move_file(self) -> None:
        if inner := self._inner_files():
            path = self._random.choice(inner)
            self._add("move", path, f"{path.rpartition('/')[0]}/moved{next(self._numbers)}")

    def _mount(self, name: str, target: str) -> None:
        source = MOUNTS[target]
        is_shared = self._uses(target) or target == "data/exports"
        if is_shared and source and not source.endswith(":ro") and self._chance(0.5):
            source += ":ro"
        self._add("mount", name, target, source)
        for path in _FILES.get(target, ()):
            if path not in self._project.files:
                self._write(path)
        if self._is_new:
            self._add_first_files(target)
        if target == "app" and self._chance(0.5):
            self._add("mount", name, "app/data", "./data")
        if target in self._writable_folders(name) and self._chance(0.4):
            self._add("writes", name, target)

    def _add_first_files(self, target: str) -> None:
        folder = self._random.choice(["src", "uploads"]) if target == "app" else target
        if folder in ("conf", "dist", "src", "uploads") and self._chance(0.6):
            self._write(f"{folder}/old.local")
        if folder in ("conf", "public", "src", "uploads") and self._chance(0.3):
            self._write(f"{folder}/{SUBMODULE}/keep")
            self._write(f"{folder}/{SUBMODULE}/style")
        if target in _LISTS and self._chance(0.3):
            self._add("list", *self._random.choice(_LISTS[target]))

    def _uses(self, target: str) -> bool:
        return any(target in each.mounts for each in self._project.services.values())

    def _deploy_new_mounts(self) -> None:
        if self._uses("external") and not any(step[0] == "create-volume" for step in self.steps):
            if self._chance(0.5):
                self._add(*UP)
            self._add("create-volume")
        self._add(*UP)

    def _program(self, name: str) -> Step:
        """What a user runs in a service: most often it writes a new file, or rewrites one."""
        mounts, folders = self._project.services[name].mounts, self._writable_folders(name)
        paths = [f"{folder}/{self._random.choice('ab')}.out" for folder in folders]
        paths += ["config.json"] * 2 * ("config.json" in mounts)
        paths += ["uploads/default"] * ("uploads" in mounts and self._chance(0.5))
        paths += ["app/uploads/c.out"] * ("app" in mounts)
        for outer, inner in _NESTED:
            if outer in folders:
                path = f"app/{inner}/d.out" if outer == "app" else f"{inner}/d.out"
                paths += [path] * (3 if self._uses(inner) else 1)
        paths += ["conf/site"] * ("conf" in mounts and self._chance(0.2))
        if not paths or self._chance(0.15):
            return self._random.choice([("twin", "look"), ("twin", "exit", "3")])
        path = self._random.choice(paths)
        if path != "config.json" and self._chance(0.15):
            return ("twin", "delete", path)
        return ("twin", "save", path, f"task-{next(self._numbers)}")

    def _writable_folders(self, name: str) -> list[str]:
        mounts = self._project.services[name].mounts
        # What a task writes into a folder that `files` lists is meant to be lost.
        folders = (each for each in mounts if "." not in each and each != "dist")
        return [each for each in folders if not mounts[each].endswith(":ro")]

    def _ignored_files(self) -> list[str]:
        return [path for path in self._project.files if path.endswith(".local")]

    def _editable_files(self) -> list[str]:
        """A folder keeps one file: git would remove it, and Compose's containers would keep the old one."""
        return [path for path in self._project.files if not path.endswith(("/keep", ".local"))]

    def _inner_files(self) -> list[str]:
        return [path for path in self._editable_files() if "/" in path and not path.startswith("image/")]

    def _write(self, path: str) -> None:
        author = "local" if path == ".env" or path.endswith(".local") else "git"
        self._add("write", path, f"{author}-{next(self._numbers)}")

    def _service(self) -> str:
        return self._random.choice(["web", *(name for name in self._project.services if name != MIGRATION)])

    def _some(self) -> list[str]:
        return [self._service()] if self._chance(0.6) else []

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _add(self, *step: str) -> None:
        self.steps.append(step)
        if step[0] not in ("compose", "server"):
            self._project.edit(step)
