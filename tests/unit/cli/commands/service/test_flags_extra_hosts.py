"""--host-add says when a name keeps its old address."""


def test_a_second_address_for_a_host_gets_a_warning_whose_advice_works(cluster):
    def update(*flags):
        result = cluster.run("service", "update", "-d", *flags, "web")
        assert result.exit_code == 0, result.output
        return result.stderr

    cluster.run("service", "create", "-d", "--name", "web", "--host", "db:192.0.2.1", "web:1")

    warning = update("--host-add", "db:192.0.2.2")

    assert "db keeps its address 192.0.2.1" in warning
    assert update("--host-add", "db:2001:db8::1") == ""
    assert update(*warning.split()[-2:]) == ""
    assert cluster.service("web").spec.task_template.container_spec.hosts == [
        "192.0.2.2 db",
        "2001:db8::1 db",
    ]
