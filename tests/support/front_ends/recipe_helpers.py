"""Recipes with threads or with tasks, and small steps that their tests share."""

from collections.abc import Callable
from typing import Any

from tests.support.front_ends.fronts import Tasks
from tests.support.front_ends.registries import TaskServiceRegistry
from tests.support.waiting import wait_until
from zkcoord import (
    recipes,
)
from zkcoord._core.status import LossReason
from zkcoord.recipes import (
    ServiceRegistry,
)


def on_threads(kind: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    return kind(*arguments, **keywords)


def in_tasks(tasks: Tasks) -> Callable[..., Any]:
    def make(kind: type, *arguments: Any, **keywords: Any) -> Any:
        if kind is ServiceRegistry:
            return TaskServiceRegistry(tasks, *arguments, **keywords)
        twin = getattr(recipes, f"Async{kind.__name__}")
        tasks.twins = (*tasks.twins, twin, recipes.AsyncStart)
        return tasks.face(twin(*arguments, **keywords))

    return make


def lapse(client):
    """Let the deadline of a client's grants pass, and wait until it has deleted what it deletes then."""
    session = client._session
    for hold in list(session.state.holds.values()):
        hold.lose(LossReason.DEADLINE)
    session.wait_for_service_thread()
    wait_until(lambda: not session.clean_up.is_busy() and not session.service.callbacks.is_busy)


def plus(step: int) -> Callable[[bytes | None], bytes]:
    return lambda data: str(int(data or b"0") + step).encode()
