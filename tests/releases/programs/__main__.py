"""
Programs that run on any release and on today's code: ``PYTHON -I tests/releases/programs MODULE.FUNCTION``.

The first line of stdin has the function's arguments, and the last line of stdout its result, both as JSON. They use
only public names, and nothing of `tests`. ``PYTHON -I tests/releases/programs zkcoord …`` is the command line.
"""

import builtins
import getpass
import importlib
import io
import json
import socket
import sys

from common import entry_point


def open_anonymous(file, *given, real=open, **named):
    if str(file) == "/proc/sys/kernel/random/boot_id":
        return io.StringIO("00000000-0000-4000-8000-000000000001")
    return real(file, *given, **named)


# What is stored must not name the machine that it was recorded on.
socket.gethostname = lambda: "host-1"
getpass.getuser = lambda: "operator"
builtins.open = io.open = open_anonymous

del sys.argv[0]
if sys.argv[0] == "zkcoord":
    sys.exit(entry_point()())
module, function = sys.argv[0].split(".")
print(json.dumps(getattr(importlib.import_module(module), function)(*json.loads(sys.stdin.readline()))))
