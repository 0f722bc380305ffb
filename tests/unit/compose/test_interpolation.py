import pytest

from swarmlet.compose.interpolation import MissingVariable, Variables, substitute
from swarmlet.compose.yaml_loader import ComposeError
from tests.unit.compose.compose_files import a_project

KNOWN = {"FULL": "value", "EMPTY": ""}


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ("plain", "plain"),
        ("$FULL and ${FULL}", "value and value"),
        ("app:$FULL-alpine", "app:value-alpine"),
        ("$$FULL $${FULL}", "$FULL ${FULL}"),
        ("$(date) $1 ^/api$ $} $$$FULL $", "$(date) $1 ^/api$ $} $value $"),
        ("${NONE:-a$}b ${NONE:-$1}", "a$b $1"),
        ("[$EMPTY$NONE]", "[]"),
        ("${FULL:-x} ${EMPTY:-x} ${NONE:-x}", "value x x"),
        ("${FULL-x} ${EMPTY-x} ${NONE-x}", "value  x"),
        ("${FULL:+x} ${EMPTY:+x} ${NONE:+x}", "x  "),
        ("${FULL+x} ${EMPTY+x} ${NONE+x}", "x x "),
        ("${FULL:?why} ${EMPTY?why}", "value "),
        ("${NONE:-${EMPTY:-$FULL}}!", "value!"),
        ("${NONE:-/a:-b}", "/a:-b"),
        ("${NONE:-$$5}", "$5"),
        ("${NONE:-n-{{.Task.Slot}}} ${FULL:-n-{{.Task.Slot}}}!", "n-{{.Task.Slot}} value!"),
        ("${NONE:-{{if $$a}}{{.b}}{{end}}}", "{{if $a}}{{.b}}{{end}}"),
        ("""${FULL:-{"a": {}}} ${NONE:-{"a": {}}}""", """value {"a": {}}"""),
        ("${NONE:-{} ${FULL:-{}", "{ value"),
    ],
)
def test_every_form_of_variable_is_substituted(text: str, result: str) -> None:
    assert substitute(text, Variables(KNOWN)) == result


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("${NONE:?set it}", "required variable NONE is missing a value: set it"),
        ("${EMPTY:?set it}", "required variable EMPTY is missing a value: set it"),
        ("${NONE?}", "required variable NONE is missing a value"),
        ("${NONE:?see $FULL}", "required variable NONE is missing a value: see value"),
    ],
)
def test_a_missing_required_variable_is_reported(text: str, message: str) -> None:
    with pytest.raises(MissingVariable) as raised:
        substitute(text, Variables(KNOWN))

    assert str(raised.value) == message


@pytest.mark.parametrize("text", ["${", "${}", "${ A}", "${A!}", "${A:x}", "${A:-", "${1}"])
def test_a_brace_that_begins_no_variable_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r".*"):
        substitute(text, Variables(KNOWN))


def test_unset_variables_are_recorded_unless_they_have_a_default() -> None:
    variables = Variables(KNOWN)

    substitute("$ONE ${TWO} ${THREE:-3} $FULL $EMPTY", variables)

    assert variables.missing == {"ONE", "TWO"}


def test_an_unparsable_value_is_not_printed_in_the_error() -> None:
    with pytest.raises(ComposeError) as raised:
        a_project("services: {db: {image: a, environment: {PASSWORD: 'hid${!den'}}}")

    assert "invalid interpolation format for services.db.environment.PASSWORD" in str(raised.value)
    assert "hid" not in str(raised.value)
