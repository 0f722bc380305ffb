"""The twin test's generator, judge and shrinker, and its checkouts."""

import re

import click
import pytest

from swarmlet.cli.commands.compose.group import compose
from tests.twin import judge
from tests.twin.checkouts import Checkouts
from tests.twin.generator import MOUNTS, count_acts, generate
from tests.twin.judge import COMMAND, Difference, Judge, Outcome, read_table
from tests.twin.play import Finding, read_script, verb_of
from tests.twin.project import Project
from tests.twin.shrink import guesses, shrink

TABLE = """
| command | what differs | how | the command says |
|---|---|---|---|
| `restart`, `exec` | tracked files | They stay old. | `SERVICE has other files: ...FILE` |
| `up` | files that only the swarm has | The task's stays. | `NOT updated in ...: FILE` |
| `up` | untracked files | It stays here. | `NOT sent: ...FILE` |
| `import`, in advance | untracked files | It stays there. | `NOT brought: FOLDER` |
| `up`, in advance | files that a task wrote | There are two. | `a copy of FILE at MOUNT` |
"""
UP = ("compose", "up")
COMMANDS = set(compose.list_commands(click.Context(compose)))


def web(**files):
    return {("web", "replicas"): "1", **{("web", f"./conf/{name}"): text for name, text in files.items()}}


def kinds(outcome, judging=None):
    return [each.kind for each in (judging or Judge(read_table(TABLE))).findings(outcome)]


class TestGenerator:
    def test_a_seed_always_gives_the_same_steps(self):
        assert generate(7, 12) == generate(7, 12) != generate(8, 12)
        assert count_acts(generate(7, 12)) >= 12

    def test_forty_seeds_cover_every_mount_and_every_command(self):
        steps = [step for seed in range(1, 41) for step in generate(seed, 12)]

        assert {step[2] for step in steps if step[0] == "mount"} >= MOUNTS.keys()
        assert {step[0] for step in steps} >= {"clone", "rename", "rename-folder", "move", "remove", "needs"}
        assert {step[0] for step in steps} >= {"switch", "tidy", "without-git", "list", "server"}
        assert {("clone", "shallow"), ("image", "web", "filled")} <= set(steps)
        assert any("/theme/" in step[1] for step in steps if step[0] == "write")
        assert {verb_of(step) for step in steps if step[0] == "compose"} == COMMANDS

    def test_a_project_still_renders_if_any_one_edit_is_left_out(self):
        edits = [step for step in generate(1, 40) if step[0] != "compose"]
        for missing in edits:
            project = Project()
            for step in edits:
                if step != missing:
                    project.edit(step)

            assert "compose.yaml" in project.render("play", "image", "/host")

    def test_a_printed_finding_is_a_script_of_its_steps(self):
        steps = generate(1, 20)
        finding = Finding(steps, [Difference("web", "status", "0", "1")], "it's over\nsecond line\n")

        assert read_script(str(finding)) == steps


class TestJudge:
    @pytest.mark.parametrize(
        ("subject", "compose", "swarmlet", "kind"),
        [
            ("status", "a failure", "0", "exit status"),
            ("order", "right", "db before web", "stop order"),
            ("/etc/image", "2", "1", "image"),
            ("T_VERSION", "2", "1", "variables"),
            ("./a", "git-2", "git-1", "tracked files"),
            ("./a", "", "git-1", "tracked files"),
            ("./a", "local-1", "", "untracked files"),
            ("./a", "task-1", "git-1", "files that a task wrote"),
            ("./a", "", "task-1", "files that only the swarm has"),
            ("./a", "", "image-1", "image's files"),
        ],
    )
    def test_an_unreported_difference_is_a_finding(self, subject, compose, swarmlet, kind):
        views = (web() | ({("web", subject): value} if value else {}) for value in (compose, swarmlet))

        assert kinds(Outcome("up", "converged", *views, checkout={subject: compose})) == [kind]

    def test_a_missing_service_is_one_finding(self):
        assert kinds(Outcome("up", "", web(site="git-1"), {})) == ["running services"]

    @pytest.mark.parametrize(
        ("verb", "output", "ours", "passes"),
        [
            ("restart", "web has other files: conf/site", "git-1", True),
            ("restart", "db has other files: conf/site", "git-1", False),
            ("start", "web has other files: conf/site", "git-1", False),
            ("restart", "web has other files: conf/site", "task-1", False),
            ("up", "NOT updated in volume shop_dir-conf: site", "task-1", True),
            ("up", "NOT updated in volume shop_dir-conf: other\nconf/site", "task-1", False),
        ],
    )
    def test_a_known_difference_row_covers_only_its_own_commands_kinds_and_words(
        self, verb, output, ours, passes
    ):
        assert (kinds(Outcome(verb, output, web(site="git-2"), web(site=ours))) == []) == passes

    @pytest.mark.parametrize(
        ("line", "passes"),
        [
            ("./conf: NOT sent: a, site.", True),
            ("NOT sent: conf/", True),
            ("NOT sent: ./conf/site", True),
            ("./conf: NOT sent: a and 1 more", False),
            ("./conf: NOT sent: a. List ./conf below files", False),
            ("./conf: NOT sent: site.old, website, sub/site, site/", False),
            ("./config: NOT sent: site", False),
            ("./conf/sub: NOT sent: site", False),
        ],
    )
    def test_a_line_must_name_exactly_the_file_or_a_folder_around_it(self, line, passes):
        outcome = Outcome("up", line, web(site="local-1"), web(), checkout={"./conf/site": "local-1"})

        assert (kinds(outcome) == []) == passes

    def test_each_up_must_report_files_that_the_checkout_has_and_a_service_lacks(self):
        judging = Judge(read_table(TABLE))
        given = {"started": {"web"}, "checkout": {"./conf/site": "local-1"}}
        judging.accept(Outcome("up", "NOT sent: conf/site", web(site="local-1"), web(), **given))

        assert kinds(Outcome("ps", "", web(site="local-1"), web()), judging) == []
        assert kinds(Outcome("up", "", web(site="local-1"), web(), **given), judging) == ["untracked files"]

    def test_lost_files_are_a_finding_even_if_the_output_names_them(self):
        judging, newer = Judge(read_table(TABLE)), web(site="local-2")
        assert kinds(Outcome("up", "", newer, web(site="local-1")), judging) == []
        judging.accept(Outcome("up", "", newer, newer))
        judging.accept(Outcome("down", "", {}, {}))

        assert kinds(Outcome("up", "NOT sent: conf/site", newer, web(site="local-1")), judging) == [
            "lost files"
        ]

    def test_without_git_a_removal_from_a_read_only_folder_is_no_loss(self):
        judging, before = Judge(read_table(TABLE)), web(site="local-2")
        judging.accept(Outcome("up", "", before, before))

        assert kinds(Outcome("up", "", before, web()), judging) == ["lost files"]
        assert kinds(Outcome("up", "", before, web(), mirrored={"conf/site"}), judging) == ["untracked files"]

    @pytest.mark.parametrize(("said", "passes"), [("NOT brought: conf", True), ("NOT brought: logs", False)])
    def test_an_import_must_name_what_it_leaves_behind(self, said, passes):
        judging = Judge(read_table(TABLE))
        judging.note_import(said, web(site="local-1"))
        later = Outcome("up", "", web(site="local-2"), web(), checkout={"./conf/site": "local-2"})

        assert (kinds(Outcome("up", "", web(site="local-1"), web()), judging) == []) == passes
        assert kinds(later, judging) == ["untracked files"]

    def test_a_reported_difference_is_accepted_until_it_changes(self):
        judging = Judge(read_table(TABLE))
        judging.accept(Outcome("up", "NOT updated in v: conf/site", web(site="git-2"), web(site="task-1")))

        assert kinds(Outcome("up", "", web(site="git-2"), web(site="task-1")), judging) == []
        assert kinds(Outcome("up", "", web(site="git-3"), web(site="task-1")), judging) == [
            "files that only the swarm has"
        ]

    @pytest.mark.parametrize(
        ("said", "passes"),
        [
            ("a copy of conf/site at /conf", True),
            ("a copy of conf/site at /other", False),
            ("Mount of web: a copy of conf/site at /conf", False),
        ],
    )
    def test_a_later_difference_passes_only_if_up_announced_it(self, said, passes):
        judging = Judge(read_table(TABLE))
        judging.accept(Outcome("up", said, web(), web()))

        assert (kinds(Outcome("exec", "", web(site="task-1"), web(site="git-1")), judging) == []) == passes

    def test_outdated_files_must_be_reported_again_or_updated(self):
        judging, views = Judge(read_table(TABLE)), (web(site="git-2"), web(site="git-1"))
        judging.accept(Outcome("restart", "web has other files: conf/site", *views))

        assert kinds(Outcome("up", "", *views), judging) == ["tracked files"]

    def test_a_pull_excuses_only_services_that_the_command_leaves_alone(self):
        old, new = web(site="git-1"), web(site="git-2")
        seen = {(COMMAND, "./conf/site"): "git-1"}

        assert kinds(Outcome("ps", "", new, old, old, pulled={"conf/site"})) == []
        assert kinds(Outcome("ps", "", new, old, old, pulled={"other"})) != []
        assert kinds(Outcome("ps", "", new, web(), old, pulled={"conf/site"})) != []
        assert kinds(Outcome("ps", "", web(site="task-2"), old, old, pulled={"conf/site"})) != []
        assert kinds(Outcome("start", "", new, old, old, started={"web"}, pulled={"conf/site"})) != []
        assert (
            kinds(Outcome("exec", "", dict.fromkeys(seen, "git-2"), seen, seen, pulled={"conf/site"})) != []
        )

    @pytest.mark.parametrize(
        "row",
        [
            "| `up` | anything | | `two words` |",
            "| `up` | image | | `...` |",
            "| `up` | files that only the swarm has | | `two words` |",
            "| `up` | lost files | | `two words FILE` |",
        ],
    )
    def test_a_known_difference_with_an_incomplete_row_is_refused(self, row):
        with pytest.raises(ValueError, match="this row needs"):
            read_table(row)

    def test_every_row_of_the_manuals_differences_table_is_parsed(self):
        text = judge.TABLE.read_text()
        rows = read_table(text)

        assert len(rows) == len(re.findall(r"^\| ", text, re.MULTILINE)) - 1
        assert set().union(*(row.commands for row in rows)) <= COMMANDS


class TestShrink:
    def test_shrinking_keeps_only_the_steps_that_the_failure_needs(self):
        needed = [("service", "web"), ("write", "a", "git-1"), ("clone",), ("compose", "run", "web")]
        steps = [needed[0], ("service", "db"), ("image", "db", "2"), UP, needed[1], UP, UP, *needed[2:]]

        assert shrink(steps, lambda rest: set(needed) <= set(rest), seconds=60) == needed

    def test_the_first_shrinking_attempt_keeps_the_steps_related_to_the_difference(self):
        mount, save = ("mount", "web", "a.ini", "./a.ini"), ("compose", "exec", "web", "save", "a.ini")
        needed = [("service", "web"), mount, ("write", "a.ini", "git-1"), UP, save, UP]
        others = [("service", "db"), ("mount", "web", "data", "./data"), ("write", "b", "git-2"), UP]

        found = guesses([*needed[:4], *others, *needed[4:]], Difference("web", "./a.ini", "task-1", "git-1"))

        assert found[0] == needed

    def test_shrinking_stops_when_its_time_is_up(self):
        steps = generate(1, 12)

        assert shrink(steps, pytest.fail, seconds=-1) == steps


@pytest.mark.integration
def test_a_pull_keeps_the_servers_data_and_inodes_and_a_clone_lacks_ignored_files(tmp_path):
    checkouts = Checkouts(tmp_path, "shop")
    files = {".gitignore": "*.local\n.env\n", "conf": "git-1", "old.local": "local-1", ".env": "local-2"}
    checkouts.commit(files, {".env"})
    checkouts.pull()
    (checkouts.server / "conf").write_text("task-1")

    with (checkouts.server / "conf").open() as mounted:
        checkouts.clone()
        checkouts.commit(files | {"conf": "git-2"}, {".env"})
        checkouts.pull()

        assert mounted.read() == "git-2"
    assert {path.name for path in checkouts.server.iterdir()} == {".git", *files}
    assert {path.name for path in checkouts.laptop.iterdir()} == {".git", *files} - {"old.local"}


@pytest.mark.integration
@pytest.mark.parametrize("has_git", [True, False])
def test_a_colleagues_checkout_gets_shared_files_and_keeps_an_older_ignored_file(tmp_path, has_git):
    checkouts = Checkouts(tmp_path, "shop", has_git=has_git)
    files = {".gitignore": "*.local\n", "conf/theme/style": "git-1", "users.local": "local-2"}
    checkouts.commit(files)
    checkouts.switch()
    checkouts.commit(files | {"conf/theme/style": "git-3", "users.local": "local-4"})

    checkouts.switch()
    checkouts.pull()

    folders, names = (checkouts.laptop, checkouts.server), ("conf/theme/style", "users.local")
    assert [(folder / name).read_text() for folder in folders for name in names] == [
        *("git-3", "local-2"),
        *("git-3", "local-4"),
    ]
    assert (checkouts.laptop / "conf/theme/.git").exists() == has_git


@pytest.mark.integration
def test_a_shallow_clone_lacks_submodules_until_it_is_completed(tmp_path):
    checkouts = Checkouts(tmp_path, "shop")
    checkouts.commit({"conf/theme/style": "git-1"})

    checkouts.clone(is_shallow=True)
    assert not [*(checkouts.laptop / "conf/theme").iterdir()]
    checkouts.commit({"conf/theme/style": "git-2"})
    checkouts.complete()

    assert (checkouts.laptop / "conf/theme/style").read_text() == "git-2"
