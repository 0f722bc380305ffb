import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.tasktemplates import context_for, expand, expand_container_spec
from swarmlet.util.gotemplate.template import Fields
from tests.unit.runtime.builders import make_task


def context_of(task: pb.Task, address: str | None = None) -> Fields:
    return context_for(task, "host1", pb.Platform(architecture="aarch64", os="linux"), address)


def labelled_task() -> pb.Task:
    task = make_task("t1", slot=3)
    task.service_labels.update({"tier": "front", "app": "shop"})
    return task


@pytest.mark.parametrize(
    ("template", "value"),
    [
        ("plain", "plain"),
        ("{{.Service.ID}}", "service1"),
        ("{{ .Service.Name }}", "web"),
        ("{{.Service.Labels}}", "map[app:shop tier:front]"),
        ('{{index .Service.Labels "tier"}}', "front"),
        ('{{index .Service.Labels "none"}}', ""),
        ("{{.Node.ID}}/{{.Node.Hostname}}", "node1/host1"),
        ("{{.Task.ID}}-{{.Task.Slot}}", "t1-3"),
        ("{{.Task.Name}}", "web.3.t1"),
        ("{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}", "linux/aarch64"),
    ],
)
def test_a_placeholder_expands_to_the_value_of_its_field(template: str, value: str) -> None:
    assert expand(template, context_of(labelled_task()), "env") == value


@pytest.mark.parametrize(
    ("template", "value"),
    [
        ('{{if eq .Task.Slot "1"}}primary{{else}}replica{{end}}', "replica"),
        (
            '{{if eq .Node.Platform.Architecture "x86_64"}}amd64{{else if .Service.Labels.app}}shop{{end}}',
            "shop",
        ),
        ('{{printf "%s-%03s" .Service.Name .Task.Slot}}', "web-  3"),
        ('{{printf "%.3s %.1s" .Node.ID .Service.Name}}', "nod w"),
        ('{{printf "%03d %+d %-3d|" (len .Task.ID) 5 7}}', "002 +5 7  |"),
        ('{{printf "%t %q %.2f%%" true "é" 1.5}}', 'true "é" 1.50%'),
        ('{{join "-" .Service.Name .Task.Slot .Node.ID}}', "web-3-node1"),
        ('{{.Service.Name | printf "%s.%s" .Task.Slot}}', "3.web"),
        ("{{range $name, $value := .Service.Labels}}{{$name}}={{$value}},{{end}}", "app=shop,tier=front,"),
        ("a {{- /* nothing */ -}} b", "ab"),
    ],
)
def test_go_template_syntax_is_supported(template: str, value: str) -> None:
    assert expand(template, context_of(labelled_task()), "env") == value


def test_the_slot_placeholder_of_a_global_task_expands_to_its_node() -> None:
    context = context_of(make_task("t1", slot=0))

    assert expand("{{.Task.Slot}} {{.Task.Name}}", context, "env") == "node1 web.node1.t1"


@pytest.mark.parametrize(
    ("template", "reason"),
    [
        ("{{.Nope}}", "can't evaluate field Nope"),
        ("{{.Task.Address}}", "can't evaluate field Address"),
        ("{{.Service.Labels.none}}", "can't evaluate field none"),
        ('{{env "PATH"}}', 'function "env" not defined'),
        ('{{secret "key"}}', 'function "secret" not defined'),
        ("{{if .Task.ID}}", "unexpected EOF"),
        ("a {{", "unclosed action"),
        ("{{}}", "missing value for command"),
        ('{{$x := "12345678"}}' + "{{$x = print $x $x}}" * 30, "more than 250000 characters"),
    ],
)
def test_a_template_that_cannot_be_evaluated_is_rejected_with_the_reason(template: str, reason: str) -> None:
    with pytest.raises(InvalidArgument, match=f"expanding hostname failed: template: .*{reason}"):
        expand(template, context_of(labelled_task()), "hostname")


def test_the_address_placeholder_works_only_if_the_runtime_supplies_an_address() -> None:
    assert expand("{{.Task.Address}}", context_of(make_task(), "127.64.0.1"), "args") == "127.64.0.1"


def test_an_expanded_value_is_not_expanded_again() -> None:
    task = make_task()
    task.service_labels["x"] = "{{.Task.ID}}"

    assert expand('{{index .Service.Labels "x"}}', context_of(task), "env") == "{{.Task.ID}}"


def test_environment_hostname_and_mounts_are_expanded_and_nothing_else() -> None:
    spec = pb.ContainerSpec(
        args=["{{.Task.ID}}"],
        hostname="web-{{.Task.Slot}}",
        env=["ID={{.Task.ID}}", "{{.Name}}=a=b", "{{.Nameless}}"],
        mounts=[pb.Mount(source="data-{{.Task.Slot}}", target="/data/{{.Task.ID}}")],
    )
    volume = spec.mounts[0].volume_options
    volume.labels["slot"] = volume.driver_config.options["slot"] = "{{.Task.Slot}}"

    expanded = expand_container_spec(spec, context_of(make_task("t1")))

    assert expanded.hostname == "web-1"
    assert list(expanded.env) == ["ID=t1", "{{.Name}}=a=b", "{{.Nameless}}"]
    assert (expanded.mounts[0].source, expanded.mounts[0].target) == ("data-1", "/data/t1")
    assert expanded.mounts[0].volume_options.labels["slot"] == "1"
    assert expanded.mounts[0].volume_options.driver_config.options["slot"] == "1"
    assert list(expanded.args) == ["{{.Task.ID}}"]
    assert spec.hostname == "web-{{.Task.Slot}}"
