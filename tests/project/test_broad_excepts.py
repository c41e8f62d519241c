"""No broad ``except`` drops the exception of a signal handler. `zkcoord._runtime.signals` has the rule."""

import ast
import re
from pathlib import Path

import pytest

import zkcoord

PACKAGE = Path(zkcoord.__file__).parent

#: The command has its own handlers, and the other two are no part of an application.
UNCHECKED = "cli", "server", "testing"

BROAD = re.compile(r"\b(BaseException|Exception|SystemExit|KeyboardInterrupt|CALLBACK_ERRORS)\b")
HOOK = re.compile(r"\b(reraise_if_from_handler|forward_to_main_greenlet|is_from_handler|raised_by_handler)\(")

#: Why a function needs no hook. Each name stands for one ``except`` or ``suppress``.
EXEMPT = {
    "no handler runs on its thread, which does not exist under gevent": [
        "_stores/zookeeper/session/owned.py:_connect_attempt",
        "_stores/zookeeper/session/owned.py:_send_user_requests",
    ],
    "it raises every error that is no answer of the database": [
        "_stores/sql/backend.py:renew_many",
        "_stores/sql/backend.py:acquire",
        "_stores/sql/session.py:replan_if_due",
        "_stores/sql/statements.py:run_if_table_exists",
        "_stores/sql/batch_postgres.py:_send",
        "_stores/sql/batch_mysql.py:send_batch",
    ],
    "the error is raised later, or as the context of another": [
        "_stores/leases/batch.py:_send_all",
        "_stores/redis/client.py:_open",
        "_stores/sql/engines.py:_check_out",
        "_stores/locked_generators.py:for_tasks",
    ],
    "it is logged as a failure of the user's code in an event loop, and an exit passes": [
        "_lock/scope.py:run_callback",
        "_runtime/tasks.py:call_and_catch",
    ],
    "only commands call it": ["_stores/sql/health.py:_check_privileges"],
    "it catches what it has just raised": ["_runtime/asyncio_names.py:_clean_up_after"],
    "it guards a logging handler, which may drop the exception itself": ["_runtime/callbacks.py:_work"],
    "Ctrl-C only ends the last wait of an exit": ["_runtime/connects.py:finish"],
    "the greenlet must never go on": ["_runtime/greenlets.py:stop_if_inherited"],
}


def raises_again(body):
    """Whether a body reaches ``raise``, or ``if not is_expected(error): raise``, before it can be left."""
    for statement in body:
        if any(isinstance(node, ast.Return | ast.Continue | ast.Break) for node in ast.walk(statement)):
            return False
        is_guard = isinstance(statement, ast.If) and re.search(
            r"(^| or )not | != ", ast.unparse(statement.test)
        )
        if ast.unparse(statement.body[-1] if is_guard else statement) == "raise":
            return True
    return False


def drops(node, function=""):
    """Yield the name of the function around each place that could drop the exception."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = node.name
    elif isinstance(node, ast.ExceptHandler) and (node.type is None or BROAD.search(ast.unparse(node.type))):
        if not (HOOK.search(ast.unparse(node)) or raises_again(node.body)):
            yield function
    elif isinstance(node, ast.withitem) and BROAD.search(ast.unparse(node).partition("suppress(")[2]):
        yield function
    for child in ast.iter_child_nodes(node):
        yield from drops(child, function)


@pytest.mark.parametrize(
    ("rest", "count"),
    [
        ("except: pass", 1),
        ("except (OSError, Exception): log()", 1),
        ("except Exception as error: raise Other from error", 1),
        ("except Exception:\n if is_fatal: raise", 1),
        ("except Exception:\n if is_closed: return\n raise", 1),
        ("finally:\n with contextlib.suppress(BaseException): close()", 1),
        ("except ValueError: pass", 0),
        ("except BaseException: close(); raise", 0),
        ("except Exception as error: signals.reraise_if_from_handler(error)", 0),
        ("except Exception as error:\n if not is_locked(error): raise", 0),
    ],
)
def test_a_drop_is_noticed(rest, count):
    assert count == len(list(drops(ast.parse(f"try: work()\n{rest}"))))


def test_each_broad_except_passes_a_handlers_exception_on():
    assert all((PACKAGE / name).is_dir() for name in UNCHECKED)
    found = []
    for path in PACKAGE.rglob("*.py"):
        name, text = path.relative_to(PACKAGE), path.read_text("utf-8")
        is_checked = name.parts[0] not in UNCHECKED and not text.startswith("# Generated")
        if is_checked and (BROAD.search(text) or "except:" in text):
            found += [f"{name.as_posix()}:{function}" for function in drops(ast.parse(text))]

    exempt = [name for names in EXEMPT.values() for name in names]
    assert sorted(exempt) == sorted(found), (
        "use signals.reraise_if_from_handler, forward_to_main_greenlet or ignoring_errors"
    )
