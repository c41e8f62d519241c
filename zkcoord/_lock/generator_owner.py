"""
A generator under `locked` as the owner of its lock.

The thread cannot be the owner: a web server advances many generators on each thread of its pool, and they would
re-enter each other's locks. So the generator has a key of its own, and these acquires re-enter:

- the generator's, if the code that starts it holds the lock already;
- those within a step of the generator, on whichever thread or task that runs;
- for an asynchronous generator, also those of the task that has taken its last value, except for other generators.

All other locks within a step belong to the thread or task, as anywhere else.
"""

from collections.abc import Callable

from zkcoord._lock.identity import Owner, new_key

#: By the key of a thread or task: the generators whose locks it may re-enter now, the innermost last. Usually empty.
advancing: dict[str, list["GeneratorOwner"]] = {}


class GeneratorOwner:
    """
    One generator.

    Attributes:
        is_acquiring: True until it has its lock.
        is_suspended: whether it is an asynchronous generator whose consumer runs now.
    """

    def __init__(self) -> None:
        self.key = new_key()
        self.is_acquiring = True
        self.is_suspended = False
        self._runner = ""

    def join(self, runner: Owner) -> None:
        """Note that this thread or task runs a step of the generator."""
        self.leave()
        self._runner, self.is_suspended = runner.key, False
        advancing.setdefault(runner.key, []).append(self)

    def leave(self) -> None:
        """Undo `join`. Safe to call twice."""
        generators = advancing.get(self._runner, [])
        if self in generators:
            generators.remove(self)
            if not generators:
                advancing.pop(self._runner, None)


def acting_owner(runner: Owner, holds: Callable[[str], bool]) -> Owner:
    """Return the owner for an acquire by a thread or task. `holds` tells whether a key's owner has the lock."""
    generators = advancing.get(runner.key, [])[::-1]
    if not generators:
        return runner
    is_acquiring = generators[0].is_acquiring
    for generator in generators:
        if not (is_acquiring and generator.is_suspended) and holds(generator.key):
            return runner._replace(key=generator.key)
    return runner._replace(key=generators[0].key) if is_acquiring and not holds(runner.key) else runner
