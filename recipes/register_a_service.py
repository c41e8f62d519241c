"""recipes/register_a_service.py: processes register addresses, and see each other."""

import signal
import socket
import sys

from zkcoord.recipes import ServiceInstance, ServiceRegistry

for signum in (signal.SIGINT, signal.SIGTERM):
    signal.signal(signum, lambda number, _: sys.exit(128 + number))

server = socket.create_server(("127.0.0.1", 0))
with server, ServiceRegistry("/examples/services") as registry:
    host, port = server.getsockname()
    registry.register(ServiceInstance("orders", host, port))
    print("registered port", port, flush=True)
    for instances in registry.watch("orders"):  # now, and after each change
        print("ports:", [instance.port for instance in instances], flush=True)
