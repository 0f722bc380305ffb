"""What a manager without a majority tells about its own tasks, with real daemons."""

import asyncio

import pytest
from click.testing import CliRunner

from swarmlet.agent import taskmachine
from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.cli.root import cli
from swarmlet.control.serving import quorum_errors
from swarmlet.control.streams.executions import engine_advice
from tests.builders import a_node, a_service, a_task, make_store
from tests.unit.node.running_nodes import running_hosts, until


@pytest.mark.integration
async def test_a_manager_without_a_majority_reads_its_own_logs_and_names_its_ended_tasks(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(quorum_errors, "CERTAIN_SECONDS", 0.1)
    monkeypatch.setattr(taskmachine, "ABSENCE_SECONDS", 0.1)
    stop = tmp_path / "stop"
    script = f"echo hello from $NODE; until [ -e {stop} ]; do sleep 0.05; done; exit 3"

    async def run(*words):
        return await asyncio.to_thread(CliRunner().invoke, cli, ["-H", str(tmp_path / "a.sock"), *words])

    async with running_hosts(tmp_path) as hosts:
        await hosts.form("ab")
        manager = hosts["a"].swarm.manager
        try:
            flags = "-d --name web --replicas 2 --restart-delay 1s --no-resolve-image"
            await run(
                "service",
                "create",
                *flags.split(),
                "-e",
                "NODE={{.Node.Hostname}}",
                "web.invalid/web",
                "sh",
                "-c",
                script,
            )
            await until(lambda: sum(map(is_running, manager.store.view.tasks)) == 2)
            await hosts.stop("b")
            await until(lambda: quorum_errors.is_certainly_lost(manager.raft))
            assert "web." not in (await run("status")).stdout

            logs = await run("service", "logs", "--raw", "web")
            refused = await run("service", "exec", "web", "true")
        finally:
            stop.touch()

        assert logs.exit_code == 1 and "hello from a\n" in logs.stdout
        assert "only the tasks on a can be read" in logs.stderr
        assert refused.exit_code == 1 and "does not have a leader" in refused.stderr
        await until(lambda: "exit (3)" in "".join(hosts["a"].info().warnings))
        assert "Tasks have ended on a meanwhile: web." in (await run("status")).stdout
        await until(lambda: "exit (3); restarted" in "".join(hosts["a"].info().warnings))


@pytest.mark.parametrize("runtime", ["docker", "process"])
def test_exec_names_the_engines_command_without_values_that_may_be_secret(runtime):
    node, service = a_node("two"), a_service("web")
    node.description.engine.runtime = runtime
    task = a_task(service, 1, pb.TASK_STATE_RUNNING, node_id=node.id)
    spec = pb.ExecSpec(command=["psql", "secret"], env=["KEY=secret"], user="db", stdin=True, tty=True)

    advice = engine_advice(make_store(node, service, task).view, pb.ExecRequest(reference="web", spec=spec))

    expected = f"On two, run: docker exec -i -t -u db -e KEY web.1.{task.id} psql ..."
    assert advice.endswith(expected) if runtime == "docker" else not advice
