"""Every log record has ``zkcoord_event`` and ``zkcoord_fields``, so that a handler can write it as JSON."""

import ast
import json
import logging
from pathlib import Path

import pytest
import structlog

import zkcoord
from tests.support.waiting import PATIENCE_S
from zkcoord._stores.zookeeper.kazoo.log import KazooLog
from zkcoord.recipes import WorkQueue

PACKAGE = Path(zkcoord.__file__).parent
METHODS = {"debug", "info", "warning", "error", "exception", "critical", "log"}

#: These write to the logger of a `KazooLog`, which adds the event itself.
WITH_KAZOOS_LOGGER = {
    "_stores/zookeeper/session/owned.py": "self.logger",
    "_stores/zookeeper/kazoo/addresses.py": "logger",
}


def calls_without_event(file):
    """Yield the calls of a standard logger that have no ``extra=``. A log from `get_logger` takes only events."""
    name, tree = file.relative_to(PACKAGE).as_posix(), ast.parse(file.read_text())
    exempt = {WITH_KAZOOS_LOGGER.get(name)}
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=[target], value=ast.Call(func=ast.Name("get_logger"))):
                exempt.add(ast.unparse(target))
            case ast.AnnAssign(target=target, value=ast.Call(func=ast.Name("get_logger"))):
                exempt.add(ast.unparse(target))
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Attribute(value=receiver, attr=method)) if method in METHODS:
                is_logger = "log" in ast.unparse(receiver).lower() and ast.unparse(receiver) not in exempt
                if is_logger and "extra" not in {keyword.arg for keyword in node.keywords}:
                    yield f"{name}:{node.lineno}"


@pytest.mark.slow
def test_each_call_of_a_logger_gives_an_event():
    files = sorted(set(PACKAGE.rglob("*.py")) - {PACKAGE / "_runtime/log.py"})

    assert {PACKAGE / name for name in WITH_KAZOOS_LOGGER} <= set(files)
    assert [] == [call for file in files for call in calls_without_event(file)]


def test_kazoos_records_have_an_event_and_their_own_text(caplog):
    caplog.set_level(logging.INFO, "zkcoord")
    KazooLog(False, lambda emit: emit()).logger.warning("Cannot resolve %s", "zk1")

    assert [("Cannot resolve zk1", "kazoo.message", {})] == [
        (record.getMessage(), record.zkcoord_event, record.zkcoord_fields) for record in caplog.records
    ]


@pytest.mark.servers("embedded")
def test_the_manuals_formatter_for_structlog_writes_fields_as_keys(coordinator, path, caplog):
    page = (Path(__file__).parents[2] / "docs/reference/log-events.md").read_text("utf-8")
    example = {}
    exec(
        page.partition("## With structlog")[2].partition("```python")[2].partition("logging.basicConfig")[0],
        example,
    )
    formatter = example["handler"].formatter
    with WorkQueue(path, client=coordinator, max_attempts=1) as queue:
        queue.put(b"work")
        with pytest.raises(ZeroDivisionError), queue.claim(timeout=PATIENCE_S) as item:
            raise ZeroDivisionError

    assert [
        {
            "event": "queue.item_dead",
            "message": f"{path}: item {item.id} is dead after 1 attempts: see revive()",
            "path": path,
            "item": item.id,
            "attempts": 1,
        }
    ] == [json.loads(formatter.format(record)) for record in caplog.records]


def test_the_processor_keeps_a_records_formatted_text_and_leaves_other_entries_alone():
    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=[zkcoord.add_log_fields], processor=structlog.processors.JSONRenderer()
    )
    foreign = {"msg": "%s has %d", "args": ("/a", 3)}
    ours = foreign | {"zkcoord_event": "a.b", "zkcoord_fields": {"path": "/a"}}

    assert [{"event": "/a has 3"}, {"event": "a.b", "message": "/a has 3", "path": "/a"}] == [
        json.loads(formatter.format(logging.makeLogRecord(fields))) for fields in (foreign, ours)
    ]
    assert {"event": "order.late"} == zkcoord.add_log_fields(None, "info", {"event": "order.late"})
