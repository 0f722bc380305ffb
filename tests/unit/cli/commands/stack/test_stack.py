"""`swarmlet stack` against the real Control."""

import asyncio
import base64
import hashlib
import json
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.cli.commands.stack import deploy as stack_deploy
from swarmlet.cli.commands.stack import remove as stack_remove
from swarmlet.cli.images.resolve import put_images
from swarmlet.cli.output.screen import Display, PlainDisplay, TerminalDisplay
from swarmlet.control.streams.logs import LogSubject
from swarmlet.stack.deployment import Deployment
from swarmlet.store.store import Transaction
from swarmlet.store.tables import StoredObject
from tests.builders import a_config, a_network, a_node
from tests.unit.cli.cluster import Cluster
from tests.unit.cli.commands.stack.deployments import ENVIRONMENT, SHOP, deploy
from tests.unit.cli.fakes import lines
from tests.unit.registry.memory_registry import answering


@pytest.fixture
def objects() -> Sequence[StoredObject]:
    return a_network("proxy", scope="swarm"), a_config("shared")


def test_deploy_creates_what_is_missing_and_waits_for_dependencies(cluster: Cluster) -> None:
    output = deploy(cluster)

    assert output == lines(
        "Creating network shop_front",
        "Creating secret shop_key",
        "Creating config shop_conf",
        "Creating service shop_db",
        "shop_db: converged",
        "Creating service shop_web",
        "shop_web: converged",
        "Deployed shop: 2 of 2 services changed",
    )
    (db_task,) = cluster.view.tasks.find("service", cluster.service("shop_db").id)
    web = cluster.service("shop_web")
    assert db_task.version.index < web.version.index
    container = web.spec.task_template.container_spec
    assert [secret.secret_id for secret in container.secrets] == [s.id for s in cluster.view.secrets]
    assert sorted(c.config_id for c in container.configs) == sorted(c.id for c in cluster.view.configs)
    assert web.spec.labels == {
        "com.docker.stack.namespace": "shop",
        "com.docker.stack.image": "web:1",
    }


def test_an_unchanged_deploy_changes_nothing_and_waits_for_nothing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy(cluster)
    before = cluster.versions()
    # Nor is the leader asked to, service by service.
    monkeypatch.delattr(Deployment, "_update")

    output = deploy(cluster)

    assert cluster.versions() == before
    assert output == lines("Nothing has changed in shop")


def test_a_template_driver_removed_from_the_file_is_removed_from_the_object(cluster: Cluster) -> None:
    templated = "{template_driver: golang, "
    deploy(cluster, SHOP.replace("{content:", f"{templated}content:").replace("{env", f"{templated}env"))

    deploy(cluster)

    view = cluster.view
    for found in (view.secrets.by_name("shop_key"), view.configs.by_name("shop_conf")):
        assert found is not None
        assert not found.spec.HasField("templating")


def test_a_quiet_deploy_waits_without_printing_progress(cluster: Cluster) -> None:
    cluster.failing.add("shop_db")

    output = deploy(cluster, SHOP, "--quiet", fails=True)

    assert "Creating service shop_db" in output
    assert "shop_db: " not in output


def test_nodes_get_the_users_registry_credentials_on_request(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "config.json").write_text('{"auths": {"reg.example:5000": {"auth": "bWU6c2VjcmV0"}}}')
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    stack = "services: {web: {image: 'reg.example:5000/web:1'}, db: {image: 'other.example/db:1'}}"

    def sent(name: str) -> bytes:
        return cluster.service(name).spec.task_template.container_spec.pull_auth

    deploy(cluster, stack, "--detach")
    before = sent("shop_web")
    deploy(cluster, stack, "--detach", "--with-registry-auth")
    stored = cluster.versions()
    deploy(cluster, stack, "--detach", "--with-registry-auth")

    assert (before, sent("shop_db")) == (b"", b"")
    assert json.loads(base64.urlsafe_b64decode(sent("shop_web"))) == {
        "username": "me",
        "password": "secret",
        "serveraddress": "reg.example:5000",
    }
    assert cluster.versions() == stored


def test_deploy_waits_only_for_changed_services(cluster: Cluster) -> None:
    deploy(cluster)
    db = cluster.service("shop_db").version.index

    output = deploy(cluster, SHOP.replace("web:1", "web:2"))

    assert cluster.service("shop_web").spec.task_template.container_spec.image == "web:2"
    assert cluster.service("shop_db").version.index == db
    assert [line for line in output.splitlines() if "converged" in line] == ["shop_web: converged"]


def test_a_service_is_not_deployed_when_its_dependency_fails(cluster: Cluster) -> None:
    cluster.failing.add("shop_db")

    output = deploy(cluster, fails=True)

    assert output.endswith(
        lines(
            "shop_db.1: failed and is not restarted: no such file",
            "service shop_web was not deployed, because it depends on shop_db",
            "`swarmlet service logs shop_db` ends with:",
            "  | first",
            "  | second",
            "The deployment of shop has failed in shop_db",
        )
    )
    assert cluster.view.services.by_name("shop_web") is None


class Interrupting(PlainDisplay):
    """The user presses Ctrl-C at the first line."""

    def show(self, name: str, text: str, **options: Any) -> None:
        super().show(name, text, **options)
        raise KeyboardInterrupt


def test_an_interrupted_deploy_undoes_nothing_and_still_prints_its_result(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy(cluster)
    cluster.stuck.add("shop_web")
    monkeypatch.setattr(stack_deploy, "display_for", lambda quiet: Interrupting(sys.stderr))
    words = ("stack", "deploy", "--rollback-on-failure", "--format", "json", "-c", "-", "shop")

    result = cluster.run(*words, input=SHOP.replace("web:1", "web:2"), env=ENVIRONMENT)

    assert (result.exit_code, json.loads(result.stdout)["Outcome"]) == (130, "interrupted")
    assert "Interrupted. To finish, run: " in result.stderr
    assert cluster.service("shop_web").spec.task_template.container_spec.image == "web:2"


def test_an_interrupted_deploy_names_what_it_has_not_deployed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.stuck.add("shop_db")

    monkeypatch.setattr(stack_deploy, "display_for", lambda quiet: Interrupting(sys.stdout))

    result = cluster.run("stack", "deploy", "-c", "-", "shop", input=SHOP, env=ENVIRONMENT)

    assert result.exit_code == 130
    assert result.stdout.endswith(
        lines(
            "Creating service shop_db",
            "shop_db: no suitable node",
            "Not deployed: shop_web. Run the command again",
        )
    )


@pytest.mark.integration
def test_a_stuck_service_does_not_hide_the_results_of_the_others(cluster: Cluster) -> None:
    services = "\n".join(f"  {name}: {{image: 'x:1'}}" for name in "abcd")
    cluster.stuck.update(("shop_a", "shop_d"))
    cluster.failing.add("shop_b")

    output = deploy(cluster, f"services:\n{services}", "--wait-timeout", "2s", fails=True)
    again = deploy(cluster, f"services:\n{services}", "--wait-timeout", "1", fails=True)

    progress, _, errors = output.partition("shop_d: not converged\n")
    assert "shop_a: no suitable node\n" in progress
    assert "shop_c: converged\n" in progress
    # What they have in common is told once.
    assert errors == lines(
        "shop_b.1: failed and is not restarted: no such file",
        "shop_a.1, shop_d.1: no suitable node",
        "Gave up waiting for services shop_a, shop_d after 2s without progress (--wait-timeout). "
        "The cluster keeps trying: see `swarmlet stack ps shop`",
        "`swarmlet service logs shop_b` ends with:",
        "  | first",
        "  | second",
        "The deployment of shop has failed in shop_a, shop_b, shop_d",
    )
    # What is well is no news, what is not is not forgotten.
    assert "\nshop_a.1, shop_d.1: no suitable node\n" in again
    assert ": converged" not in again


def test_changed_secret_or_config_data_creates_a_version_and_updates_its_services(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTHER", "changed")
    deploy(cluster)

    output = deploy(cluster, SHOP.replace("content: one", "content: two").replace("KEY}", "OTHER}"))

    assert "Updating secret shop_key" in output
    assert "Updating config shop_conf" in output
    assert "changed" not in output.removesuffix(" services changed\n")
    config = next(c for c in cluster.view.configs if c.spec.name == "shop_conf" and not c.replaced_by)
    secret = next(s for s in cluster.view.secrets if s.spec.name == "shop_key" and not s.replaced_by)
    assert (config.spec.data, secret.spec.data) == (b"two", b"changed")
    container = cluster.service("shop_web").spec.task_template.container_spec
    assert config.id in [reference.config_id for reference in container.configs]
    assert [reference.secret_id for reference in container.secrets] == [secret.id]


def test_changed_labels_replace_no_task(cluster: Cluster) -> None:
    deploy(cluster)
    web = cluster.service("shop_web").version.index

    deploy(cluster, SHOP.replace("content: one", "content: one, labels: {owner: ops}"))

    (config,) = (c for c in cluster.view.configs if c.spec.name == "shop_conf")
    assert config.spec.labels["owner"] == "ops"
    assert cluster.service("shop_web").version.index == web


def test_a_redeploy_keeps_the_replica_count_of_an_autoscaled_service(cluster: Cluster) -> None:
    text = "services: {web: {image: a, x-swarmlet: {autoscale: {min: 1, max: 5, cpu: 50}}}}"
    deploy(cluster, text, "--detach")

    cluster.run("service", "update", "--detach", "--autoscale", "min=4,max=5,cpu=50", "shop_web")
    deploy(cluster, text, "--detach")
    assert cluster.service("shop_web").spec.mode.replicated.replicas == 4

    before = cluster.versions()
    deploy(cluster, text, "--detach")
    assert cluster.versions() == before


def test_a_deploy_keeps_a_concurrent_change_by_the_autoscaler(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "services: {web: {image: a, x-swarmlet: {autoscale: {min: 1, max: 5, cpu: 50}}}}"
    deploy(cluster, text, "--detach")

    def scale(transaction: Transaction) -> None:
        with transaction.edit(cluster.service("shop_web")) as web:
            web.spec.mode.replicated.replicas = 3

    def put_slowly(*args: Any, **options: Any) -> None:
        asyncio.run_coroutine_threadsafe(cluster.fixture.store.update(scale), cluster.loop).result()
        put_images(*args, **options)

    monkeypatch.setattr(stack_deploy, "put_images", put_slowly)
    deploy(cluster, text.replace("image: a", "image: b"), "--detach")

    web = cluster.service("shop_web").spec
    assert (web.task_template.container_spec.image, web.mode.replicated.replicas) == ("b:latest", 3)


def test_prune_removes_services_that_are_no_longer_in_the_file(cluster: Cluster) -> None:
    deploy(cluster)
    smaller = "services: {db: {image: db:1, networks: [front]}}\nnetworks: {front: }\n"

    assert "Removing" not in deploy(cluster, smaller)
    assert deploy(cluster, smaller, "--prune").startswith("Removing service shop_web\n")

    assert [service.spec.name for service in cluster.view.services] == ["shop_db"]


def test_an_unchanged_image_keeps_its_digest_unless_resolve_image_is_always(cluster: Cluster) -> None:
    one = "services: {web: {image: 'web:1'}}"
    deploy(cluster, one, "--detach")
    pinned = f"web:1@sha256:{'a' * 64}"
    cluster.run("service", "update", "-d", "--image", pinned, "--force", "shop_web")

    deploy(cluster, one, "--detach", "--resolve-image", "changed")

    task = cluster.service("shop_web").spec.task_template
    assert (task.container_spec.image, task.force_update) == (pinned, 1)


@pytest.mark.integration
@pytest.mark.parametrize("is_here", [True, False])
def test_images_stay_pinned_while_the_registry_is_unreachable(cluster: Cluster, is_here: bool) -> None:
    if is_here:
        cluster.runtime = "docker"
    else:
        worker = a_node("worker")
        worker.description.engine.runtime = "docker"
        adding = cluster.fixture.store.update(lambda transaction: transaction.create(worker))
        asyncio.run_coroutine_threadsafe(adding, cluster.loop).result()
    manifest = b'{"manifests": [{"platform": {"os": "linux", "architecture": "amd64"}}]}'

    with answering(lambda _path, _request: (200, {}, manifest)) as registry:
        stack = f"services: {{web: {{image: '{registry}/web:1'}}}}"
        output = deploy(cluster, stack)
    pinned = cluster.service("shop_web")
    later = deploy(cluster, stack)

    assert "could not be accessed" not in output
    task = pinned.spec.task_template
    assert task.container_spec.image == f"{registry}/web:1@sha256:{hashlib.sha256(manifest).hexdigest()}"
    assert list(task.placement.platforms) == [pb.Platform(os="linux", architecture="amd64")]
    assert f"service shop_web keeps its image {task.container_spec.image}: cannot connect" in later
    assert cluster.service("shop_web") == pinned


@pytest.mark.integration
def test_a_deploy_restores_the_files_image_even_while_the_registry_is_unreachable(cluster: Cluster) -> None:
    cluster.runtime = "docker"
    with answering(lambda _path, _request: (404, {}, b"")) as registry:
        pass
    stack = f"services: {{web: {{image: '{registry}/web:1'}}}}"
    deploy(cluster, stack, "--detach")
    cluster.run("service", "update", "--detach", "--image", f"{registry}/web:2", "shop_web")

    output = deploy(cluster, stack, "--detach")

    assert cluster.service("shop_web").spec.task_template.container_spec.image == f"{registry}/web:1"
    assert "keeps its image" not in output


@pytest.mark.integration
def test_services_with_the_same_registry_error_share_one_warning(cluster: Cluster) -> None:
    cluster.runtime = "docker"
    with answering(lambda _path, _request: (200, {}, b'{"manifests": []}')) as registry:
        stack = f"services: {{web: {{image: '{registry}/web:1'}}, db: {{image: '{registry}/db:1'}}}}"
        deploy(cluster, stack, "--detach")

    later = deploy(cluster, stack, "--detach")
    unpinned = deploy(cluster, stack.replace(":1'", ":2'"), "--detach")

    assert unpinned.count("could not be accessed on a registry") == 1
    assert later.count("cannot connect") == 1
    assert "services shop_db, shop_web keep their images: cannot connect" in later


def test_a_missing_external_network_or_config_gets_dockers_error_message(cluster: Cluster) -> None:
    network = deploy(cluster, SHOP.replace("proxy", "gone"), fails=True)
    config = deploy(cluster, SHOP.replace("shared", "lost"), fails=True)

    assert 'network "gone" is declared as external, but could not be found. You need to create a' in network
    assert "config not found: lost" in config


def test_stacks_are_listed_with_their_services_and_tasks(cluster: Cluster) -> None:
    deploy(cluster)

    assert cluster.run("stack", "ls").stdout == lines("NAME      SERVICES", "shop      2")
    assert cluster.run("stack", "ls", "--format", "{{.Name}}: {{.Services}}").stdout == "shop: 2\n"
    shown = cluster.run("stack", "services", "--format", "{{.Name}} {{.Replicas}} {{.Image}}", "shop")
    assert shown.stdout == lines("shop_db 1/1 db:1", "shop_web 1/1 web:1")
    tasks = cluster.run("stack", "ps", "--format", "{{.Name}} {{.DesiredState}}", "shop")
    assert tasks.stdout == lines("shop_db.1 Running", "shop_web.1 Running")


def test_services_and_tasks_of_a_stack_are_narrowed_by_filters(cluster: Cluster) -> None:
    deploy(cluster)
    cluster.run("service", "create", "--detach", "--name", "shop_webmail", "mail:1")

    services = cluster.run("stack", "services", "--filter", "name=shop_web", "--format", "{{.Name}}", "shop")
    tasks = cluster.run("stack", "ps", "--filter", "name=shop_web", "--format", "{{.Name}}", "shop")

    assert (services.stdout, tasks.stdout) == ("shop_web\n", "shop_web.1\n")


def test_stack_listings_truncate_ids_like_docker(cluster: Cluster) -> None:
    deploy(cluster, "services: {web: {image: 'web:1'}}")
    web = cluster.service("shop_web")
    (task,) = cluster.view.tasks

    assert cluster.run("stack", "services", "--quiet", "shop").stdout == f"{web.id[:12]}\n"
    assert cluster.run("stack", "ps", "--quiet", "shop").stdout == f"{task.id[:12]}\n"
    assert cluster.run("stack", "ps", "--quiet", "--no-trunc", "shop").stdout == f"{task.id}\n"
    unresolved = cluster.run("stack", "ps", "--no-resolve", "--format", "{{.Name}}", "shop")
    assert unresolved.stdout == f"{web.id}.1\n"


def test_a_removed_stack_leaves_nothing(cluster: Cluster) -> None:
    deploy(cluster)

    result = cluster.run("stack", "rm", "shop")

    assert (result.exit_code, result.stdout) == (
        0,
        lines(
            "Removing service shop_web",
            "Removing service shop_db",
            "Removing secret shop_key",
            "Removing config shop_conf",
            "Removing network shop_front",
        ),
    )
    assert [network.spec.name for network in cluster.view.networks] == ["proxy"]
    assert cluster.run("stack", "rm", "shop").stderr == "Nothing found in stack: shop\n"


@pytest.mark.integration
def test_a_deploy_waits_until_the_tasks_of_the_removed_stack_have_ended(cluster: Cluster) -> None:
    stack = """
services: {db: {image: 'db:1', networks: [proxy], volumes: ['data:/data']}}
networks: {proxy: {external: true}}
volumes: {data: {}}
"""
    deploy(cluster, stack)
    cluster.ends_slowly = True
    there: list[int] = []

    def end() -> None:
        there.append(len(cluster.view.tasks))
        cluster.end_tasks()

    for removal in (["stack", "rm", "shop"], ["stack", "rm", "--detach", "shop"]):
        timer = threading.Timer(2, end)
        timer.start()
        cluster.run(*removal)
        if "--detach" not in removal:
            assert len(cluster.view.tasks) == 0
        deploy(cluster, stack)
        timer.join()

    assert there == [1, 1]
    assert len(cluster.view.tasks) == 1


@pytest.mark.integration
@pytest.mark.parametrize(
    ("command", "said"),
    [
        (
            ["deploy", "-c", "-"],
            "Waiting for 1 task to end\nNot deployed: shop_db. Run the command again\n",
        ),
        (["rm"], "Waiting for 1 task to end\n"),
    ],
)
def test_a_wait_for_former_tasks_may_be_interrupted(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, command: Sequence[str], said: str
) -> None:
    stack = "services: {db: {image: 'db:1'}}"
    deploy(cluster, stack)
    cluster.ends_slowly = True
    cluster.run("stack", "rm", "--detach", "shop")
    monkeypatch.setattr(stack_remove, "display_for", lambda quiet: Interrupting(sys.stdout))

    result = cluster.run("stack", *command, "shop", input=stack)

    assert (result.exit_code, result.stdout) == (130, said)
    assert f"To finish, run: swarmlet -H {cluster.socket} stack {' '.join(command)} shop\n" in result.stderr


@pytest.mark.integration
def test_a_quiet_deploy_waits_silently_for_tasks_of_a_removed_stack(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Ending(Display):
        def show(self, name: str, text: str, **options: Any) -> None:
            cluster.end_tasks()

    displays = {True: Ending(), False: Interrupting(sys.stdout)}
    stack = "services: {db: {image: 'db:1'}}"
    deploy(cluster, stack)
    cluster.ends_slowly = True
    cluster.run("stack", "rm", "--detach", "shop")
    monkeypatch.setattr(stack_remove, "display_for", lambda quiet: displays[quiet])

    output = deploy(cluster, stack, "--detach", "--quiet")

    assert output == "Creating service shop_db\n"


def test_networks_outlive_a_detached_removal(cluster: Cluster) -> None:
    deploy(cluster)
    cluster.ends_slowly = True

    detached = cluster.run("stack", "rm", "--detach", "shop")
    there = [network.spec.name for network in cluster.view.networks]
    cluster.end_tasks()
    again = cluster.run("stack", "rm", "shop")

    assert detached.stdout.endswith(
        "Its networks stay: run `swarmlet stack rm shop` again once its tasks have ended\n"
    )
    assert "shop_front" in there
    assert again.stdout == "Removing network shop_front\n"


def test_rm_does_not_wait_for_tasks_on_a_down_node_and_keeps_their_networks(cluster: Cluster) -> None:
    deploy(cluster, "services: {a: {image: a}, b: {image: b}}")
    cluster.ends_slowly = True
    cluster.lose_node()

    removed = cluster.run("stack", "rm", "shop")

    assert removed.exit_code == 0
    assert removed.stderr == lines(
        "Not waiting for shop_a.1, shop_b.1: the node is down",
        "Keeping network shop_default, which these tasks may still use: "
        "run `swarmlet stack rm shop` again once the node is back or removed",
    )


@pytest.mark.integration
def test_rm_reports_a_node_that_goes_down_and_waits_for_the_remaining_tasks(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = {
        "Waiting for 2 tasks to end": lambda: cluster.lose_node("shop_a"),
        "Waiting for 1 task to end": cluster.end_tasks,
    }

    class Screen(TerminalDisplay):
        def show(self, name: str, text: str, **options: Any) -> None:
            super().show(name, text, **options)
            steps.pop(text, lambda: None)()

    deploy(cluster, "services: {a: {image: a}, b: {image: b}}")
    cluster.ends_slowly = True
    monkeypatch.setattr(stack_remove, "display_for", lambda quiet: Screen(sys.stdout))

    output = cluster.run("stack", "rm", "shop").output

    assert "Not waiting for shop_a.1: the node is down\nWaiting for 1 task to end\n" in output


def test_a_missing_stack_or_file_gets_dockers_error_message(cluster: Cluster) -> None:
    assert cluster.run("stack", "services", "shop").stderr == "Nothing found in stack: shop\n"
    assert cluster.run("stack", "ps", "shop").stderr == "nothing found in stack: shop\n"
    assert cluster.run("stack", "ps", " ").stderr == 'invalid stack name: " "\n'
    assert cluster.run("stack", "deploy", "shop").stderr == "Specify a Compose file (with --compose-file)\n"


def test_config_prints_the_final_file(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "a.yml").write_text("services: {web: {image: $IMAGE, ports: [80]}}")
    (tmp_path / "b.yml").write_text("services: {web: {environment: [A=1]}}")

    final = cluster.run("stack", "config", "-c", "a.yml,b.yml", env={"IMAGE": "web:1"})
    raw = cluster.run("stack", "config", "-c", "a.yml", "--skip-interpolation")

    assert final.stdout == (
        "services:\n  web:\n    image: web:1\n    ports:\n    - mode: ingress\n      target: 80\n"
        "      protocol: tcp\n    environment:\n      A: '1'\n"
    )
    assert "image: $IMAGE" in raw.stdout


def test_stack_logs_include_all_services(cluster: Cluster) -> None:
    deploy(cluster)

    logs = cluster.run("stack", "logs", "--raw", "shop")
    nothing = cluster.run("stack", "logs", "nope")

    assert (logs.exit_code, logs.stdout) == (0, "first\nsecond\n")
    assert cluster.fixture.logs.asked == [LogSubject(service_label="com.docker.stack.namespace=shop")]
    assert (nothing.exit_code, nothing.stderr) == (1, "nothing found in stack: nope\n")
