"""`swarmlet compose` against the real Control."""

from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.compose.export import describe
from swarmlet.engineapi.preserve_fields import preserve_fields
from tests.unit.compose.up.temporary_projects import write

SHOP = """
name: shop
services:
  web: {image: web, volumes: ["./site:/site"], depends_on: [db]}
  db: {image: db, volumes: ["./state:/state"], shm_size: 1g}
  debug: {image: debug, profiles: [debug]}
"""


@pytest.fixture
def shop(cluster):
    write(Path(), {"compose.yaml": SHOP, "site/index.html": "one"})
    result = cluster.run("compose", "up")
    assert result.exit_code == 0, result.output
    return cluster


def test_up_deploys_only_if_a_file_has_changed(shop):
    before = shop.versions()
    assert shop.run("compose", "up").exit_code == 0
    assert shop.versions() == before

    Path("site/index.html").write_text("two")
    preview = shop.run("compose", "up", "--dry-run", "--exit-code")
    assert (preview.exit_code, shop.versions()) == (2, before), preview.output

    assert shop.run("compose", "up").exit_code == 0
    assert [shop.service(f"shop_{key}").spec_version.index > 1 for key in ("web", "db")] == [True, False]


def test_a_data_folder_stays_a_volume_when_files_are_added_to_it_locally(shop):
    before = shop.versions()
    write(Path(), {"state/rows": "local"})

    result = shop.run("compose", "up", "--dry-run")

    assert "pinned volume shop_dir-state, as it is" in result.stdout
    for result in (shop.run("compose", "up"), shop.run("compose", "up")):
        assert result.exit_code == 0
        assert "./state: NOT sent, since the folder is a data volume: rows" in result.stderr
        assert "\nx-swarmlet:\n  files:\n    - ./site/*\n    - ./state/*\n" in result.stderr
    assert shop.versions() == before


@pytest.mark.integration
@pytest.mark.parametrize("folder", ["certs", "long" * 20], ids=["short name", "long name"])
@pytest.mark.parametrize("files", [[], [".gitkeep"]], ids=["missing", "empty"])
def test_folder_without_files_is_refused_only_after_it_was_deployed_with_some(cluster, folder, files):
    text = f"{{name: shop, services: {{web: {{image: web, volumes: ['./{folder}:/certs:ro']}}}}}}"
    write(Path(), {"compose.yaml": text, **{f"{folder}/{name}": "" for name in files}})
    assert cluster.run("compose", "up").exit_code == 0

    again = cluster.run("compose", "up")
    assert again.exit_code == 0, again.output

    write(Path(), {f"{folder}/site.crt": "certificate"})
    assert cluster.run("compose", "up").exit_code == 0
    Path(folder, "site.crt").unlink()

    assert "was deployed with files, and is empty here" in cluster.run("compose", "up").stderr


def test_checkout_without_the_files_is_refused_after_a_rollback(shop):
    Path("site/index.html").write_text("two")
    assert shop.run("compose", "up").exit_code == 0
    assert shop.run("service", "rollback", "--detach", "shop_web").exit_code == 0
    Path("site/index.html").unlink()
    before = shop.versions()

    assert "./site was deployed with files, and is empty here" in shop.run("compose", "up").stderr
    assert shop.versions() == before


def test_up_changes_nothing_if_a_folder_cannot_be_sent(shop):
    before = shop.versions()
    Path("site/link").symlink_to("/etc")
    Path("compose.yaml").write_text(SHOP.replace("image: db", "image: db:2"))

    result = shop.run("compose", "up")

    assert (result.exit_code, shop.versions()) == (1, before)
    assert "./site has a link that leads outside of it (link -> /etc)" in result.stderr


def test_only_services_missing_from_all_compose_files_are_orphans(shop):
    shop.run("compose", "--profile", "debug", "up")
    Path("compose.yaml").write_text(SHOP.replace("  web:", "  www:"))

    assert "Found orphan services (shop_web)" in shop.run("compose", "up").stderr
    shop.run("compose", "up", "--remove-orphans", "db")

    assert {each.spec.name for each in shop.view.services} == {"shop_db", "shop_debug", "shop_www"}


def test_ps_and_down_need_no_compose_file_if_given_a_project_name(shop):
    Path("compose.yaml").unlink()

    assert "no configuration file provided" in shop.run("compose", "ps").stderr
    assert shop.run("compose", "-p", "shop", "ps", "--format", "{{.Name}}", "db").stdout == "shop_db.1\n"
    assert "no such service in project shop: wbe" in shop.run("compose", "-p", "shop", "logs", "wbe").stderr
    assert "Keeping volume shop_dir-state" in shop.run("compose", "-p", "shop", "down").stdout
    # Without git, the swarm may have the newest version of a mounted file.
    assert shop.versions().keys() == {config.id for config in shop.view.configs}
    shop.run("stack", "rm", "shop")
    assert not shop.versions()


def test_stack_deploy_names_ignored_keys_that_compose_up_supports(cluster):
    write(Path(), {"compose.yaml": SHOP})

    result = cluster.run("stack", "deploy", "-c", "compose.yaml", "shop")

    assert '"swarmlet compose up" carries out what a stack ignores: shm_size\n' in result.stderr
    assert "relative" not in result.stderr
    assert [m.type for m in cluster.service("shop_db").spec.task_template.container_spec.mounts] == [
        pb.MOUNT_TYPE_BIND
    ]


def test_stack_deploy_warns_of_relative_mounts_over_ssh(cluster):
    # The undefined network ends the command before it connects.
    write(Path(), {"a.yml": "services: {web: {image: a, volumes: [./a:/a], networks: [gone]}}"})

    result = cluster.run("-H", "ssh://127.0.0.1:1", "stack", "deploy", "-c", "a.yml", "shop")

    assert "the relative mounts ./a become paths of this computer" in result.stderr


def test_sent_folder_survives_an_export_and_an_update_by_docker(shop):
    spec = shop.service("shop_web").spec
    sent = list(spec.task_template.container_spec.configs)
    view = shop.view
    Path("a.yml").write_text(describe("shop", [*view.services], [*view.networks], [*view.configs]))
    by_docker = pb.ServiceSpec.FromString(spec.SerializeToString())
    for field in ("archive_part", "writable"):
        by_docker.task_template.container_spec.configs[0].file.ClearField(field)

    preserve_fields(by_docker, spec, (1, 52))
    result = shop.run("stack", "deploy", "-c", "a.yml", "shop")

    assert by_docker == spec
    assert result.exit_code == 0, result.output
    assert list(shop.service("shop_web").spec.task_template.container_spec.configs) == sent


def test_stack_deploy_says_first_that_it_replaces_the_mounts_of_a_project(shop):
    as_stack = ("stack", "deploy", "-c", "compose.yaml", "shop")

    first, again = shop.run(*as_stack), shop.run(*as_stack)

    assert "/state at /state, without the data in volume shop_dir-state" in first.stderr
    assert "/site at /site, without the data in the files that were sent to the nodes" in first.stderr
    assert " would get " not in again.stderr
    assert first.exit_code == 0


PRIVATE = """
name: shop
services:
  web:
    image: web
    env_file: app.env
    command: serve --password ${DB_PASSWORD}
    environment: {MOVED: plain}
    volumes: ["./settings.ini:/settings.ini:ro"]
"""


@pytest.mark.integration
@pytest.mark.parametrize("form", [(), ("--format=json",)])
@pytest.mark.parametrize(
    "command", [("compose", "up"), ("stack", "deploy", "--detach", "-c", "compose.yaml", "shop")]
)
def test_a_dry_run_prints_no_mounted_file_content_and_no_env_file_value(cluster, command, form):
    def save(text, version, more=""):
        variables = f"DB_PASSWORD=password-hush{version}\nPIN=hush{version}\nMOVED=hush\n{more}"
        settings = f"key = hush\ndebug = {version}\n"
        write(Path(), {"compose.yaml": text, "app.env": variables, "settings.ini": settings})
        write(Path(), {".env": variables})

    def dry_run():
        result = cluster.run(*command, "--dry-run", *form)
        assert (result.exit_code, "shop_" in result.stdout) == (0, True)
        return result.output

    save(PRIVATE.replace("MOVED", "OTHER"), 1, "GONE=hush")
    assert cluster.run(*command).exit_code == 0

    save(PRIVATE.replace("    command: serve --password ${DB_PASSWORD}\n", ""), 2)
    assert "hush" not in dry_run()
    assert "Env[PIN]" in dry_run()
    save(PRIVATE, 2)
    assert "hush" not in dry_run()
    save(PRIVATE.replace("  web:", "  new:"), 2)
    assert "hush" not in dry_run()
    save("name: shop\nservices: {web: {image: web, environment: {PIN: '${PIN}'}}}", 2)
    assert "hush" not in dry_run()


def test_config_refuses_a_cycle_and_escapes_dollars_in_json(cluster):
    write(Path(), {"compose.yaml": "services: {a: {image: a, environment: {A: $$1}}}"})
    assert '"A": "$$1"' in cluster.run("compose", "config", "--format=json").stdout

    cycle = "services: {a: {image: a, depends_on: [b]}, b: {image: b, links: [a]}}"
    write(Path(), {"compose.yaml": cycle})
    result = cluster.run("compose", "config", "--quiet")

    assert (result.exit_code, "dependency cycle detected" in result.stderr) == (1, True)


def test_an_included_file_builds_its_own_folder(cluster):
    included = "services: {api: {build: {dockerfile: Dockerfile}}}"
    write(Path(), {"compose.yaml": "include: [api/compose.yaml]", "api/compose.yaml": included})

    assert f"context: {Path('api').resolve()}\n" in cluster.run("compose", "config").stdout


def test_pull_policy_never_warns_that_nodes_still_try_to_pull(cluster):
    write(Path(), {"compose.yaml": "services: {web: {image: web, pull_policy: never}}"})

    assert "nodes still try to pull" in cluster.run("compose", "up").stderr


@pytest.mark.integration
@pytest.mark.parametrize(
    "words",
    [
        "compose up",
        "service update --rollback shop_web",
        "service update --env-rm PASSWORD shop_web",
        "service update --env-add PASSWORD=other shop_web",
        "service update --args other shop_web",
    ],
)
def test_dry_run_shows_no_line_of_a_mounted_file_and_no_value_of_an_env_file(cluster, words):
    def write_version(number):
        web = f"image: web, env_file: web.env, volumes: ['./key:/key:ro'], command: [x, hunter2-{number}]"
        files = {"web.env": f"PASSWORD=hunter2-{number}", "key": f"hunter2\n{number}\n"}
        write(Path(), {"compose.yaml": f"name: shop\nservices: {{web: {{{web}}}}}", **files})

    for number in (1, 2):
        write_version(number)
        assert cluster.run("compose", "up").exit_code == 0
    write_version(3)

    for flags in ((), ("--format", "json")):
        result = cluster.run(*words.split(), "--dry-run", "--exit-code", *flags)

        assert result.exit_code == 2, result.output
        assert "hunter2" not in result.output
