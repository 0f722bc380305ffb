"""What the pages' scripts do without a browser."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from swarmlet import dashboard
from swarmlet.monitoring.rows import node_row
from tests.builders import a_node

pytestmark = pytest.mark.skipif(shutil.which("node") is None, reason="needs node")

BROWSER = """
globalThis.location = new URL("http://one/nodes");
globalThis.localStorage = { getItem: () => "a key" };
globalThis.addEventListener = () => {};
globalThis.fetch = async () => ({ ok: true, json: async () => ({ name: "ann" }) });
globalThis.WebSocket = class { constructor() { globalThis.tab = this; } };
const state = await import("./static/state.js"), parts = await import("./static/parts.js");
await state.logIn();
tab.onmessage({ data: JSON.stringify({ mark: "era.1", snapshot: true, set: SET }) });
await new Promise((done) => setTimeout(done, 10));
"""


def run_in_page(directory: Path, script: str, **rows: Any) -> Any:
    """What the script prints, as JSON, on a page that knows the rows."""
    shutil.copytree(Path(dashboard.__file__).parent / "static", directory / "static")
    (directory / "package.json").write_text('{"type": "module"}')
    text = f"const SET = {json.dumps(rows)};{BROWSER}{script}; process.exit()"
    (directory / "page.js").write_text(text)
    found = subprocess.run(["node", "page.js"], cwd=directory, capture_output=True, timeout=60, check=False)
    assert found.returncode == 0, found.stderr.decode()
    return json.loads(found.stdout)


@pytest.mark.integration
def test_a_node_link_leads_to_the_right_node_even_if_another_has_the_same_name(tmp_path: Path) -> None:
    # As after it has left the swarm and joined again.
    nodes = [node_row(a_node("one", id=node_id)) for node_id in ("former", "present")]
    script = """
        const links = [...state.all("node").values()].map((row) => parts.href("nodes", row));
        console.log(JSON.stringify(links.map((link) => state.named("node", link.split("/")[2]).id)));
    """

    assert run_in_page(tmp_path, script, node=nodes) == ["former", "present"]


@pytest.mark.integration
def test_the_update_dialog_turns_edited_variables_into_additions_and_removals(tmp_path: Path) -> None:
    script = """
        const service = { id: "s1", name: "web", image: "nginx" };
        const Env = ["OLD=1", "GONE=1", "KEY=one\\ntwo", "DOS=1\\r"];
        const found = { Spec: { TaskTemplate: { ContainerSpec: { Env } } } };
        globalThis.fetch = async () => ({ ok: true, json: async () => found });
        const changes = await import("./static/changes.js");
        await changes.update(service);
        const { asked } = changes.ChangeDialog().props;
        const shown = asked.fields[1][3];
        const values = { image: "nginx", env: shown.replace("GONE=1", "  NEW =a = b") };
        console.log(JSON.stringify([shown, asked.body(values), asked.command(values).slice(2)]));
    """

    shown, body, command = run_in_page(tmp_path, script)

    assert shown == "OLD=1\nGONE=1"
    assert (body["set"], body["remove"]) == ({"NEW": "a = b"}, ["GONE"])
    assert command == ["--env-add", "NEW=a = b", "--env-rm", "GONE", "web"]


@pytest.mark.integration
def test_a_rollback_shows_what_it_would_change(tmp_path: Path) -> None:
    script = """
        const spec = (Env, Placement) => ({ TaskTemplate: { ContainerSpec: { Env }, Placement } });
        const Spec = spec(["A=1", "B=new"], { Constraints: ["node.labels.db==here"] });
        Spec.UpdateConfig = { Delay: 5e9 };
        const found = { Spec, PreviousSpec: spec(["A=1", "B=old"], {}) };
        globalThis.fetch = async () => ({ ok: true, json: async () => found });
        const changes = await import("./static/changes.js");
        await changes.rollBack({ id: "s1", name: "db" });
        console.log(JSON.stringify(changes.ChangeDialog().props.asked.difference));
    """

    assert run_in_page(tmp_path, script) == [
        ["-", "Env: B=new"],
        ["+", "Env: B=old"],
        ["-", "Placement.Constraints: node.labels.db==here"],
        ["-", "UpdateConfig.Delay: 5 s"],
    ]


@pytest.mark.integration
def test_events_describe_their_change_in_plain_text(tmp_path: Path) -> None:
    changes = [
        {"image.old": f"my_app:1@sha256:{'a' * 64}", "image.new": f"my_app:1@sha256:{'b' * 64}"},
        {"leader.new": "false", "reachability.new": "reachable"},
        {"leader.old": "true", "leader.new": "false", "reachability.new": "unreachable"},
    ]
    script = f"""
        const {{ said }} = await import("./static/events.js");
        const texts = {json.dumps(changes)}.map((facts) => said({{ action: "update", facts }}).slice(1));
        console.log(JSON.stringify(texts));
    """

    assert run_in_page(tmp_path, script) == [
        ["image my_app:1, digest aaaaaaaaaaaa → bbbbbbbbbbbb", "ok"],
        ["reachable as a manager", "ok"],
        ["no longer the leader, unreachable as a manager", "warn"],
    ]


@pytest.mark.integration
def test_an_unresponsive_managers_state_is_dated_to_its_last_heartbeat(tmp_path: Path) -> None:
    script = """
        state.me.value = { heartbeatSeconds: 2 };
        const last = Date.now();
        Date.now = () => last;
        await tab.onmessage({ data: JSON.stringify({ heartbeat: "era.1" }) });
        tab.close = () => {};
        Date.now = () => last + 7000;
        await new Promise((done) => state.line.subscribe(({ up }) => up || done()));
        console.log(Date.now() - state.line.value.since);
    """

    assert run_in_page(tmp_path, script) == 7000


@pytest.mark.integration
@pytest.mark.parametrize("is_accepted", [True, False])
def test_an_accepted_connection_waits_for_a_slow_snapshot(tmp_path: Path, is_accepted) -> None:
    script = f"""
        WebSocket.prototype.close = () => {{}};
        globalThis.fetch = async () => Response.json({{ others: [], heartbeatSeconds: 2 }});
        await state.logIn();
        const [first, now] = [tab, Date.now()];
        if ({json.dumps(is_accepted)}) tab.onopen();
        Date.now = () => now + 8000;
        await new Promise((done) => state.line.subscribe(({{ up }}) => up || done()));
        console.log(tab === first);
    """

    assert run_in_page(tmp_path, script) == is_accepted


@pytest.mark.integration
@pytest.mark.parametrize(("own_status", "leaves"), [(204, False), (503, True)])
def test_a_lagging_page_stays_connected_to_a_responsive_manager(tmp_path: Path, own_status, leaves) -> None:
    script = f"""
        const {{ other }} = await import("./static/elsewhere.js");
        let hasLeft = false;
        location.replace = () => (hasLeft = true);
        globalThis.document = {{ querySelector: () => null }};
        globalThis.fetch = async (url) => ({{ status: url.startsWith("http://two") ? 204 : {own_status} }});
        globalThis.setTimeout = (act) => void setImmediate(act);
        state.me.value = {{ others: [{{ name: "two", url: "http://two" }}] }};
        state.pass.value = "a pass";
        state.line.value = {{ up: false }};
        await new Promise((done) => other.subscribe((found) => found && done()));
        console.log(hasLeft);
    """

    assert run_in_page(tmp_path, script) == leaves


@pytest.mark.integration
def test_a_page_that_was_logged_out_does_not_log_itself_in(tmp_path: Path) -> None:
    script = """
        const posted = [];
        WebSocket.prototype.close = () => {};
        globalThis.fetch = async (path) => (posted.push(path), Response.json(null));
        await state.logIn();
        await tab.onmessage({ data: '{"pass": "a pass"}' });
        await state.logIn();
        console.log(posted.includes("/api/login"));
    """

    assert run_in_page(tmp_path, script) is False


@pytest.mark.integration
def test_the_stack_editor_survives_an_election(tmp_path: Path) -> None:
    script = """
        const { Stack } = await import("./static/stacks.js");
        state.me.value = { role: "operator" };
        state.standing.value = { leader: "" };
        console.log(JSON.stringify(Stack({ name: "shop", part: "edit" }).type?.name ?? null));
    """
    service = {"id": "s1", "name": "shop_web", "stack": "shop"}

    assert run_in_page(tmp_path, script, service=[service]) == "Editor"
