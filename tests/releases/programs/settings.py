"""Commands, flags, environment variables and loggers."""

import importlib
import logging
import re
import threading
from contextlib import suppress
from pathlib import Path
from unittest import mock

import click
from common import PATIENCE_S, command, module_names, recipes, wait_until

import zkcoord


def commands(names=()):
    """Return a line for each command, flag, choice and variable. `names` are commands that may be hidden by now."""
    with mock.patch.object(click.Command, "main", autospec=True, return_value=0) as main:
        command()
    group = main.call_args.args[0]
    context = click.Context(group, info_name="zkcoord", **group.context_settings)
    found = set(_lines("zkcoord", context))
    for name in {*group.list_commands(context), *names}:
        if one := group.get_command(context, name):
            found.update(_lines(f"zkcoord {name}", click.Context(one, context, name)))
    parser = mock.Mock()
    importlib.import_module("zkcoord.testing.plugin").pytest_addoption(parser)
    found.update(f"pytest {call.args[0]}" for call in parser.mock_calls if call[0].endswith("addoption"))
    return sorted(found)


def _lines(title, context):
    yield title
    parameters = context.command.get_params(context)
    for number, argument in enumerate((one for one in parameters if isinstance(one, click.Argument)), 1):
        yield f"{title} argument {number}"
        if not argument.required:
            yield f"{title} argument {number} is optional"
    for option in (one for one in parameters if isinstance(one, click.Option)):
        values = [""] if option.is_flag else getattr(option.type, "choices", ["VALUE"])
        for flag in (*option.opts, *option.secondary_opts):
            yield from (f"{title} {flag} {value}".strip() for value in values)
        option.hidden = False
        said = f"{option.envvar} {option.get_help_record(context)}"
        yield from (f"{title} ${name}" for name in re.findall(r"ZKCOORD_\w+", said))


def variables():
    """Return the variables that the library and the test kit name; those of commands are found by using them."""
    top = Path(zkcoord.__file__).parent
    sources = (path.read_text("utf-8") for path in top.rglob("*.py") if top / "cli" not in path.parents)
    return sorted({name for source in sources for name in re.findall(r'"(ZKCOORD_\w*[A-Z])"', source)})


def loggers():
    """Return the names of the loggers; ``NAME hears`` for those whose handlers get something of a few usual events."""
    for name in module_names():
        if not name.endswith(".__main__"):
            with suppress(ImportError):  # for another system, or of an extra
                importlib.import_module(name)
    found = set()
    for name in _logger_names():
        handler = logging.Handler()
        handler.emit = lambda record, name=name: found.add(f"{name} hears")
        logging.getLogger(name).addHandler(handler)
        logging.getLogger(name).setLevel(logging.DEBUG)
    _cause_events()
    return sorted(found | _logger_names())


def _logger_names():
    return {name for name in [*logging.root.manager.loggerDict] if name.partition(".")[0] == "zkcoord"}


def _cause_events():
    said = []
    handler = logging.Handler()
    handler.emit = lambda record: said.append(handler.format(record))
    logging.root.addHandler(handler)
    called = threading.Event()

    def fail(*_):
        called.set()
        raise RuntimeError("on purpose")

    with recipes.ConfigWatch("/logged/setting", fail):
        recipes.update("/logged/setting", lambda _: b"on")
        assert called.wait(PATIENCE_S)
        wait_until(lambda: any("on purpose" in text for text in said))
    lock = zkcoord.ZkLock("/logged/lock", timeout=PATIENCE_S)
    with suppress(zkcoord.GrantLostError), lock as grant:
        grant.on_lost(fail)
        lock.break_holder(grant.token)
        events = ("session.connected", "acquire.granted", "holder.broken", "grant.lost", "callback.failed")
        wait_until(lambda: all(event in "".join(said) for event in events))
