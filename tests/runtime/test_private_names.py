"""A private name that another library has dropped gives an error or one warning, with the library's version."""

import asyncio
import gc
import platform
from contextlib import suppress
from importlib import import_module, metadata

import anyio
import pytest

from zkcoord import ConfigError
from zkcoord._runtime import asyncio_names, cancellation, private_names
from zkcoord._runtime.tasks import call_isolated


@pytest.fixture(autouse=True)
def _no_warnings_yet(monkeypatch):
    monkeypatch.setattr(private_names, "_warned", set())


@pytest.mark.parametrize("library", ["anyio", "asgiref", "django", "pymysql", "redis", "sqlalchemy"])
def test_the_error_names_the_library_its_version_the_name_and_the_feature(library):
    import_module(library)
    error = private_names.missing_error(library, "Pool._gone", "borrow a connection")

    assert isinstance(error, ConfigError)
    assert (
        f"zkcoord cannot borrow a connection with {library} {metadata.version(library)}, which has no Pool._gone:"
        f" upgrade zkcoord, or use an earlier release of {library}"
    ) == str(error)


def test_each_name_is_warned_of_once(caplog):
    for name in ("Task._gone", "Task._gone", "Task._too"):
        private_names.warn_missing("asyncio", name, "wait for cleanup")

    python = f"Python {platform.python_version()}"
    assert [
        ("library.unsupported", {"library": python, "missing": name, "cannot": "wait for cleanup"})
        for name in ("Task._gone", "Task._too")
    ] == [(record.zkcoord_event, record.zkcoord_fields) for record in caplog.records]


def missing_after_a_cancellation(monkeypatch, caplog):
    async def work(scope):
        try:
            scope.cancel()
            await asyncio.Event().wait()
        finally:
            with anyio.CancelScope(shield=True), suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)

    async def main():
        with anyio.CancelScope() as scope:
            await call_isolated(work, scope)
        asyncio_names.check_anyio()
        while asyncio_names._check_tasks:
            await asyncio.sleep(0)

    monkeypatch.setattr(asyncio_names, "_is_checked", False)
    asyncio_names.check_anyio.cache_clear()
    asyncio.run(main())
    return [record.zkcoord_fields["missing"] for record in caplog.records]


@pytest.mark.parametrize(
    ("where", "name", "value", "missing"),
    [
        (cancellation, "CLEANUP_S", 10.0, []),
        (asyncio, "TaskGroup", object, ["TaskGroup._tasks"]),
        (asyncio, "gather", lambda *_: None, ["gather()._children", "gather()._cancel_requested"]),
        (gc, "get_referents", lambda *_: [None], ["handled exception in get_referents()"]),
        (asyncio_names, "ANYIO_CANCEL_MESSAGE", "other words", ["'other words' in its cancellations"]),
    ],
    ids=["none today", "TaskGroup", "gather", "gc", "anyio"],
)
def test_what_blocks_read_of_asyncio_is_checked(monkeypatch, caplog, where, name, value, missing):
    monkeypatch.setattr(where, name, value)
    assert missing == missing_after_a_cancellation(monkeypatch, caplog)
