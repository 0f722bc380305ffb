"""Whom the kernel would kill with the adjustments that the daemon writes, by the kernel's files."""

import shutil

import pytest

from swarmlet.api import pb
from swarmlet.runtime.docker.oom_adjuster import OomAdjuster
from tests.unit.runtime.kernel_files import MIB, meminfo


class Node:
    """Has 1,000 MiB, so that a MiB is a point of the score."""

    def __init__(self, kernel):
        self.kernel, self.adjuster, self.pids = kernel, OomAdjuster(), {}
        kernel.write(meminfo(500))

    async def start(self, name, *sizes_mib, has_data=False, reserved_mib=0, own_adjustment=0):
        """Starts a container with a process of each size."""
        first = 100 * (len(self.pids) + 1)
        self.pids[name] = range(first, first + len(sizes_mib))
        self.kernel.write({f"cgroup/docker-{name}.scope/cgroup.procs": "\n".join(map(str, self.pids[name]))})
        for pid in self.pids[name]:
            self.kernel.write({f"proc/{pid}/cgroup": f"0::/docker-{name}.scope"})
            self.kernel.write({f"proc/{pid}/oom_score_adj": own_adjustment})
        self.resize(name, *sizes_mib)
        task = pb.Task(id=name)
        task.spec.resources.reservations.memory_bytes = reserved_mib * MIB
        task.spec.container_spec.oom_score_adj = own_adjustment
        config = {"Volumes": {"/data": {}} if has_data else None}
        await self.adjuster.add(task, name, {"State": {"Pid": first}, "Config": config})

    def resize(self, name, *sizes_mib, swapped_mib=0):
        for pid, mib in zip(self.pids[name], sizes_mib, strict=True):
            status = f"RssAnon:\t{mib << 10} kB\nRssFile:\t90000 kB\nVmSwap:\t{swapped_mib << 10} kB\n"
            self.kernel.write({f"proc/{pid}/status": status})

    def adjustments(self, name):
        return [int((self.kernel.root / f"proc/{pid}/oom_score_adj").read_text()) for pid in self.pids[name]]


@pytest.fixture
def node(kernel):
    return Node(kernel)


async def test_tasks_without_data_or_reservations_get_the_oom_rank_of_host_programs(node):
    await node.start("web", 1)
    await node.start("api", 200)

    await node.adjuster.adjust()

    assert node.adjustments("web") == node.adjustments("api") == [0]


async def test_tasks_rank_for_oom_kills_just_before_the_largest_process_with_data(node):
    await node.start("web", 1, 1)
    await node.start("db", 20, 300, 100, has_data=True)

    await node.adjuster.adjust()

    assert node.adjustments("web") == [300, 300]
    assert node.adjustments("db") == [0, 0, 0]


async def test_a_new_tasks_oom_score_is_adjusted_before_the_next_sample(node):
    await node.start("db", 300, has_data=True)
    await node.adjuster.adjust()

    await node.start("web", 1)

    assert node.adjustments("web") == [300]


async def test_oom_adjustments_follow_the_databases_size_up_to_a_maximum_and_end_with_it(node):
    await node.start("web", 1)
    await node.start("db", 1, has_data=True)
    seen = []

    for size_mib in (950, 100):
        node.resize("db", size_mib)
        await node.adjuster.adjust()
        seen += node.adjustments("web")
    node.adjuster.keep_only(["web"])
    await node.adjuster.adjust()

    assert seen + node.adjustments("web") == [900, 100, 0]


async def test_swap_counts_towards_the_oom_score_as_in_the_kernel(node):
    await node.start("web", 1)
    await node.start("db", 1, has_data=True)
    node.resize("db", 100, swapped_mib=300)
    node.kernel.write({"proc/meminfo": meminfo(500)["proc/meminfo"] + f"SwapTotal: {1000 << 10} kB\n"})

    await node.adjuster.adjust()

    assert node.adjustments("web") == [200]


@pytest.mark.parametrize(("used_mib", "expected"), [(50, 50), (400, 200)])
async def test_a_memory_reservation_protects_only_the_part_that_is_in_use(node, used_mib, expected):
    await node.start("web", 1)
    await node.start("half", 1, reserved_mib=100)
    await node.start("cache", used_mib, reserved_mib=200)

    await node.adjuster.adjust()

    assert node.adjustments("web") == [expected]
    assert node.adjustments("half") == [max(0, expected - 100)]
    assert node.adjustments("cache") == [0]


async def test_a_user_set_oom_score_adjustment_is_kept(node):
    await node.start("web", 1, own_adjustment=7)
    await node.start("db", 300, has_data=True)

    await node.adjuster.adjust()

    assert node.adjustments("web") == [7]


async def test_ended_processes_and_refusals_do_not_keep_others_from_being_adjusted(node):
    await node.start("old", 1)
    await node.start("web", 1, 1, 1)
    await node.start("db", 300, has_data=True)
    refusing = node.kernel.root / "proc/100/oom_score_adj"
    refusing.unlink()
    refusing.mkdir()
    shutil.rmtree(node.kernel.root / "proc/201")

    await node.adjuster.adjust()

    assert (node.kernel.root / "proc/202/oom_score_adj").read_text() == "300"
