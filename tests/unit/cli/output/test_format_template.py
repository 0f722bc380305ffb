from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.cli.output.format_template import Fields, Template, struct_of
from swarmlet.client.errors import CliError


def render(text: str, **fields: Any) -> str:
    return Template(text).render(Fields(fields))


@pytest.mark.parametrize(
    ("text", "rendered"),
    [
        ("{{.Name}}: {{.Count}}", "web: 3"),
        ("{{upper .Name}}", "WEB"),
        ('{{title "shop_web k8s-myAPI"}}', "Shop_web K8s-MyAPI"),
        ("{{.Name | upper | lower}}", "web"),
        ("{{json .Tags}}", '["a","b"]'),
        ('{{join .Tags ", "}}', "a, b"),
        ("{{index .Tags 1}}", "b"),
        ('{{index .Labels "k"}}', "v"),
        ("{{.Labels.k}}{{.Labels.none}}", "v<no value>"),
        ("{{.Tags}} {{.Labels}} {{.On}}", "[a b] map[k:v] true"),
        ("{{print 1 .Count .Name 2 .On}} {{print .Name .Name}}", "1 3web2 true webweb"),
        ("{{println .Name}}", "web\n"),
        ('{{printf "%s=%v" .Name .Count}}', "web=3"),
        ("{{if .On}}yes{{else}}no{{end}}", "yes"),
        ("{{if eq .Count 1}}one{{else if eq .Count 3}}three{{else}}many{{end}}", "three"),
        ("{{range .Tags}}<{{.}}>{{end}}", "<a><b>"),
        ("{{range $i, $t := .Tags}}{{$i}}{{$t}}{{end}}", "0a1b"),
        ("{{range $k, $v := .Labels}}{{$k}}={{$v}}{{end}}", "k=v"),
        ("{{range .Empty}}x{{else}}none{{end}}", "none"),
        ("{{$m := ``}}{{range .Tags}}{{$m}}{{.}}{{$m = `,`}}{{end}}", "a,b"),
        ("{{$x := 1}}{{if .On}}{{$x := 2}}{{$x = 3}}{{end}}{{$x}}", "1"),
        ("{{$x := 1}}{{if .Empty}}{{else}}{{$x := 2}}{{end}}{{$x}}", "1"),
        ("{{with $x := .Empty}}some{{else}}{{len $x}}{{end}}", "0"),
        ("{{if $n := len .Empty}}some{{else if eq $n 0}}none{{end}}", "none"),
        ("{{with .Labels}}{{.k}}{{$.Name}}{{end}}", "vweb"),
        ("a  {{- .Name -}}  b", "awebb"),
        ("{{/* a note */}}x", "x"),
        ("a {{- /* it's \"one */ -}} b", "ab"),
        ("{{len .Tags}}{{(index .Tags 0)}}", "2a"),
        ("{{(index .Nodes 1).Name}}{{range .Nodes}}{{(.).IP.V4}}{{end}}", "b12"),
        ('{{printf "%s%s" (index .Nodes 0).Name .Name}}', "aweb"),
        ("{{if and .On (gt .Count 2)}}{{not .On}}{{end}}", "false"),
        ("{{if and .Nothing .Nothing.Leader}}x{{end}}{{or .On .Nothing.Leader}}", "true"),
        ('{{"}}"}}{{`a`}}', "}}a"),
        ("{{pad .Name 1 2}}|", " web  |"),
        ('{{index .Labels "none"}}|', "|"),
        ("{{slice .Name 1}} {{slice .Tags 0 1}}", "eb [a]"),
        ('{{html "<a>"}} {{js "it\'s"}} {{urlquery "a b&"}}', "&lt;a&gt; it\\'s a+b%26"),
    ],
)
def test_templates_render_as_in_go(text: str, rendered: str) -> None:
    fields = {"Name": "web", "Count": 3, "Tags": ["a", "b"], "Labels": {"k": "v"}, "On": True, "Empty": []}
    fields["Nodes"] = [{"Name": "a", "IP": {"V4": 1}}, {"Name": "b", "IP": {"V4": 2}}]
    fields["Nothing"] = None

    assert render(text, **fields) == rendered


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("{{.Foo}}", """:1:2: executing "" at <.Foo>: can't evaluate field Foo"""),
        ("a\n {{ .Foo }}", """:2:4: executing "" at <.Foo>: can't evaluate field Foo"""),
        ("{{.Name.X}}", """:1:2: executing "" at <.Name.X>: can't evaluate field X"""),
        ("{{.Nothing.X}}", """:1:2: executing "" at <.Nothing.X>: nil pointer evaluating X"""),
        ("{{foo .Name}}", """:1: function "foo" not defined"""),
        ("{{.Name", ":1: unclosed action"),
        ("{{if .Name}}", ":1: unexpected EOF"),
        ("{{end}}", ":1: unexpected {{end}}"),
        ("{{upper .Nothing}}", """:1:2: executing "" at <upper>: error calling upper: invalid value"""),
        # Each once took as long as there are ways to read it.
        ("{{ " + '"a" ' * 100, ":1: unclosed action"),
        ("{{" + "(" * 5000 + "1" + ")" * 5000 + "}}", "nested too deep"),
    ],
)
def test_invalid_templates_are_refused_with_gos_error_messages(text: str, reason: str) -> None:
    with pytest.raises(CliError) as raised:
        render(text, Name="web", Nothing=None)

    assert str(raised.value) == f"template parsing error: template: {reason}"


def test_unbounded_template_loops_are_aborted() -> None:
    with pytest.raises(CliError, match="characters in loops"):
        render("{{range .Tags}}{{.}}{{end}}", Tags=["x" * 1_000_000] * 100)


def test_exponentially_growing_template_output_is_aborted() -> None:
    with pytest.raises(CliError, match="characters in loops and functions"):
        render("{{$x := .Name}}" + "{{$x = print $x $x}}" * 40, Name="web")


@pytest.mark.integration
@given(st.text(alphabet='{}.|$ "`()-=:,Nameifrgdwthlso19\n', max_size=40))
def test_any_text_renders_or_is_refused_as_a_template(text: str) -> None:
    try:
        render(text, Name="web")
    except CliError:
        return


def test_a_template_sees_absent_fields_of_an_object_with_their_zero_value() -> None:
    service = pb.Service(id="abc")
    service.spec.mode.replicated.replicas = 2
    shown = struct_of(service)

    assert Template("{{.ID}}|{{.Spec.Name}}|{{.Spec.Mode.Replicated.Replicas}}").render(shown) == "abc||2"
    assert Template("{{.Spec.EndpointSpec}}").render(shown) == "<no value>"
    assert Template("{{json .Spec.Mode}}").render(shown) == '{"Replicated":{"Replicas":2}}'
    with pytest.raises(CliError, match="can't evaluate field Nope"):
        Template("{{.Spec.Nope}}").render(shown)


def test_printf_shows_the_content_of_a_config_as_text() -> None:
    shown = struct_of(pb.Config(spec=pb.ConfigSpec(name="motd", data="grüß dich\n".encode())))

    assert Template('{{printf "%s" .Spec.Data}}').render(shown) == "grüß dich\n"
    assert Template("{{json .Spec.Data}}").render(shown) == '"Z3LDvMOfIGRpY2gK"'


@pytest.mark.parametrize(
    ("text", "printed"),
    [
        ("{{.Delay}} {{.Monitor}}", "0s 1m30s"),
        ('{{printf "%s %v %d" .Monitor .Monitor .Monitor}}', "1m30s 1m30s 90000000000"),
        ("{{json .Monitor}} {{gt .Monitor 5}}", "90000000000 true"),
    ],
)
def test_durations_print_as_in_go(text: str, printed: str) -> None:
    config = struct_of(pb.UpdateConfig(monitor_ns=90 * 10**9))

    assert Template(text).render(config) == printed
    assert '"Monitor":90000000000' in Template("json").render(config)
