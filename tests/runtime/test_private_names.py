"""A private name that another library has dropped gives an error or one warning, with the library's version."""

import platform
from importlib import import_module, metadata

import pytest

from zkcoord import ConfigError
from zkcoord._runtime import private_names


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
