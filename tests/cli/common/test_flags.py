"""What its variable does to each flag of each command."""

import click
import pytest

from zkcoord.cli.app import cli


def flags():
    """Yield each flag with each of its variables, and a context of its command."""
    top = click.Context(cli, auto_envvar_prefix="ZKCOORD")
    for command in (cli, *(cli.get_command(top, name) for name in cli.list_commands(top))):
        context = top if command is cli else click.Context(command, top, command.name)
        for option in command.params:
            if getattr(option, "is_flag", False) and option.envvar:
                for variable in [option.envvar] if isinstance(option.envvar, str) else option.envvar:
                    yield option, variable, context


def read(option, context):
    text = option.value_from_envvar(context)
    try:
        return None if text is None else option.type_cast_value(context, text)
    except click.BadParameter:
        return "refused"


@pytest.mark.parametrize(
    ("text", "expected"),
    [("0", False), ("Off", False), ('"no" # yet', False), ("1", True), ('""', None), ("maybe", "refused")],
)
def test_flag_is_what_its_variable_says(text, expected, monkeypatch):
    found = {}
    for option, variable, context in flags():
        with monkeypatch.context() as patch:
            patch.setenv(variable, text)
            found[context.command.name, variable] = read(option, context)

    assert {("locks", "ZKCOORD_TLS"), ("gc", "ZKCOORD_GC_DELETE"), ("break", "ZKCOORD_BREAK_YES")} < {*found}
    assert dict.fromkeys(found, expected) == found
