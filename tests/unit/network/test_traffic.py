"""Traffic totals of published ports survive resets of the kernel's counters."""

from swarmlet.network.traffic import Traffic, TrafficCount


def test_totals_keep_growing_when_kernel_counters_reset() -> None:
    count = TrafficCount()

    totals = [
        count.take({"80/tcp": Traffic(connections=kernel)} if kernel else {}, {"80/tcp": "web"})
        for kernel in (3, 5, 2, 0, 4)
    ]

    assert [each["web", "80/tcp"].connections for each in totals] == [3, 5, 7, 7, 11]


def test_a_service_that_takes_over_a_port_does_not_inherit_its_traffic() -> None:
    count = TrafficCount()
    count.take({"80/tcp": Traffic(5, 50, 5000, 40, 4000)}, {"80/tcp": "old"})

    totals = count.take({"80/tcp": Traffic(6, 53, 5100, 42, 4200)}, {"80/tcp": "new"})

    assert totals == {("new", "80/tcp"): Traffic(1, 3, 100, 2, 200)}
