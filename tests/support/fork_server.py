"""The process of which `tests.support.forks` gets copies: ``python -m tests.support.fork_server DESCRIPTOR``."""

import gc
import importlib
import json
import os
import runpy
import socket
import sys
from contextlib import suppress
from types import ModuleType

#: What most programs load. More would make the end of each one slower.
LOADED = (
    *("asyncio", "kazoo.client", "zkcoord.cli.app", "zkcoord.cli.common.look", "zkcoord.cli.common.render"),
    *(
        "zkcoord.cli.run.command",
        "zkcoord.cli.run.loop",
        "zkcoord.cli.run.slots",
        "zkcoord.recipes._jobs.jobs",
    ),
    *("zkcoord._zk_locks.locks", "zkcoord._zk_locks.semaphore", "zkcoord._engine.owned", "structlog"),
)


def next_order(listener: socket.socket) -> socket.socket:
    """Return in a new process for each connection. This one ends when its parent does."""
    parent = os.getppid()
    listener.settimeout(1.0)
    while os.getppid() == parent:
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        with suppress(TimeoutError):
            connection, _ = listener.accept()
            if not os.fork():
                listener.close()
                return connection
            connection.close()
    os._exit(0)


def become_program(connection: socket.socket) -> list[str]:
    """Return the arguments of the interpreter, in a new process. This one reports that one's id, then its exit code."""
    order, descriptors, _, _ = socket.recv_fds(connection, 65_536, 3)
    with connection.makefile("rb") as rest:
        arguments, environment, folder = json.loads(order + rest.read())
    pid = os.fork()
    for number, descriptor in enumerate(descriptors):
        if not pid:
            os.dup2(descriptor, number)
        os.close(descriptor)
    if pid:
        with suppress(OSError):
            connection.sendall(b"%d\n" % pid)
            connection.sendall(b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    connection.close()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    return arguments


def main() -> None:
    for name in LOADED:
        importlib.import_module(name)
    gc.freeze()  # else each program copies and searches all that is loaded
    os.write(1, b"ready\n")
    option, target, *arguments = become_program(next_order(socket.socket(fileno=int(sys.argv[1]))))
    sys.argv[:] = [option, *arguments]
    sys.path[0] = os.getcwd()
    program = sys.modules["__main__"] = ModuleType("__main__")
    if option == "-m":
        runpy._run_module_as_main(target)
    else:
        exec(compile(target, "<string>", "exec"), vars(program))


if __name__ == "__main__":
    main()
