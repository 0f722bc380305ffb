"""A stack does not undo changes that were made to its secrets and configs by other means."""

import asyncio

import pytest

KINDS = pytest.mark.parametrize("kind", ["secret", "config"])


def deploy(cluster, kind, data, *flags, image="a"):
    text = f"services: {{db: {{image: {image}, {kind}s: [key]}}}}\n{kind}s: {{key: {{environment: DATA}}}}"
    return cluster.run(
        "stack", "deploy", "--detach", *flags, "-c", "-", "shop", input=text, env={"DATA": data}
    )


def data_of(cluster, kind):
    """The data that the service has."""
    (used,) = getattr(cluster.service("shop_db").spec.task_template.container_spec, f"{kind}s")
    return getattr(cluster.view, f"{kind}s").get(getattr(used, f"{kind}_id")).spec.data


def rotate(cluster, kind):
    deploy(cluster, kind, "first")
    return cluster.run(kind, "update", "--detach", "shop_key", "-", input="second")


@KINDS
def test_a_file_with_stale_secret_data_is_refused_entirely(cluster, kind):
    rotated = rotate(cluster, kind)
    before = cluster.versions()

    stale = deploy(cluster, kind, "first", image="b")

    assert f"{kind} shop_key belongs to stack shop" in rotated.stderr
    assert stale.exit_code == 1
    assert f"{kind} shop_key was changed outside the stack" in stale.stderr
    assert cluster.versions() == before


@KINDS
def test_force_overwrites_the_secret_and_returns_its_ownership_to_the_stack(cluster, kind):
    rotate(cluster, kind)

    deploy(cluster, kind, "first", "--force")
    forced = data_of(cluster, kind)
    deploy(cluster, kind, "third")

    assert (forced, data_of(cluster, kind)) == (b"first", b"third")


@KINDS
def test_a_file_with_the_rotated_data_updates_no_service_and_may_change_the_data_later(cluster, kind):
    rotate(cluster, kind)
    version = cluster.service("shop_db").version.index

    assert deploy(cluster, kind, "second").exit_code == 0
    assert cluster.service("shop_db").version.index == version
    deploy(cluster, kind, "third")
    assert data_of(cluster, kind) == b"third"


@KINDS
def test_a_manually_created_secret_is_not_overwritten(cluster, kind):
    cluster.run(kind, "create", "shop_key", "-", input="mine")

    assert "was created outside the stack" in deploy(cluster, kind, "first").stderr


def test_label_only_changes_and_secrets_outside_any_stack_get_no_warning(cluster):
    deploy(cluster, "secret", "first")
    cluster.run("secret", "create", "own", "-", input="one")

    labelled = cluster.run("secret", "update", "--label-add", "a=b", "shop_key")
    own = cluster.run("secret", "update", "own", "-", input="two")

    assert (labelled.stderr, own.stderr) == ("", "")
    assert deploy(cluster, "secret", "second").exit_code == 0


def test_services_with_pre_start_get_a_new_secret_only_after_the_others_have_converged(cluster):
    def data(name):
        (used,) = cluster.service(name).spec.task_template.container_spec.secrets
        return cluster.view.secrets.get(used.secret_id).spec.data

    def add_step(transaction):
        with transaction.edit(cluster.service("web")) as web:
            web.spec.pre_start.steps.add(command=["migrate"])

    cluster.run("secret", "create", "key", "-", input="first")
    for name in ("db", "web"):
        cluster.run("service", "create", "--detach", "--name", name, "--secret", "key", "image")
    asyncio.run_coroutine_threadsafe(cluster.fixture.store.update(add_step), cluster.loop).result()
    cluster.failing.add("db")

    failed = cluster.run("secret", "update", "key", "-", input="second")

    assert (failed.exit_code, data("db"), data("web")) == (1, b"second", b"first")
    assert "Not updated: web. Run the command again" in failed.stderr
