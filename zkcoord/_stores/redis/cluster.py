"""
`ClusterConnection`: sends each command to the node of a Redis Cluster that has its keys.

A *node* is one server of the cluster. Each key belongs to a hash *slot*, and each slot to one node. A node
that lacks a slot replies with a *redirect*: MOVED if another node has the slot now, or ASK while the slot
migrates. A *suspect* is a node that has not replied since its last failure.

redis-py's client for clusters would not do: it retries and sleeps past any deadline, and cannot be aborted.
"""

import re
from binascii import crc_hqx
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import describe_error, do_nothing
from zkcoord._stores.redis.settings import Address

_SLOT_COUNT = 16384

#: Matches a redirect. Depending on its version, redis-py has the kind in the class of the error, or in its text.
_REDIRECT = re.compile(r"(?i).*?(?P<kind>moved|ask)(Error:)? \d+ (?P<host>\S*):(?P<port>\d+)")

#: The maximum number of nodes that one command is sent to. During a failover, two nodes may point at each other.
_MAX_HOPS = 4

#: Seconds for which other threads wait for the one thread that tries a suspect.
_PROBE_WAIT_S = 0.25


class ClusterNodes:
    """
    What all connections of a client know about its nodes. Thread-safe.

    The address None stands for the address in the client's settings. `remap` translates an address that the
    cluster reports into the address at which this client reaches the node.

    Attributes:
        owners: the node of each slot, as far as it is known.
        aliases: for an address in the settings, the address by which the cluster knows the node that last
            replied there.
        suspects: the nodes that have not replied since their last failure.
    """

    def __init__(self, seed_nodes: list[Address], remap: Callable[[Address], Address] | None) -> None:
        # All known nodes, each with the rank of its last failure: larger is later, and 0 is never.
        self._failures: dict[Address | None, int] = dict.fromkeys(seed_nodes, 0) if seed_nodes else {None: 0}
        self._remap = remap
        self.aliases: dict[Address | None, Address] = {}
        self.owners: dict[int, Address | None] = {}
        self.suspects: set[Address | None] = set()
        # For each suspect that a thread is trying, a list with the start time. The list's identity tells
        # which thread it is.
        self._probes: dict[Address | None, list[float]] = {}

    def preferred_node(self) -> Address | None:
        """Return a node that has never failed, or else the node whose last failure is longest ago."""
        return min(self._failures.copy().items(), key=lambda item: item[1])[0]

    def add(self, host: str, port: int) -> Address:
        """Register a node by the address that the cluster reports. Return how this client reaches it."""
        address = self._remap((host, port)) if self._remap else (host, port)
        self._failures.setdefault(address, 0)
        return address

    def mark_failed(self, address: Address | None) -> None:
        """Make a node a suspect under all its addresses, and prefer others: one may have taken over."""
        address = self.aliases.get(address, address)
        for failed_address in [
            *(alias for alias, node in self.aliases.copy().items() if node == address),
            address,
        ]:
            self._failures[failed_address] = max(self._failures.copy().values()) + 1
            self.suspects.add(failed_address)

    @contextmanager
    def using(self, address: Address | None) -> Iterator[None]:
        """
        Surround a request to a node. If the request succeeds, the node is no longer a suspect.

        Only one thread at a time may try a suspect. The others wait briefly and then raise `ConnectionError`,
        since they have locks on other nodes to renew.
        """
        own_probe = [clock.now()]
        try:
            while (
                address in self.suspects
                and (probe := self._probes.setdefault(address, own_probe)) is not own_probe
            ):
                if clock.now() >= probe[0] + _PROBE_WAIT_S:
                    raise ConnectionError("the node of the cluster that has the lock does not answer")
                clock.sleep(0.01)
            yield
            self.suspects.discard(address)
        finally:
            if self._probes.get(address) is own_probe:
                del self._probes[address]


class ClusterConnection:
    """
    Connections to the nodes of a cluster, which are opened when they are needed. For one thread at a time.

    `first` is an open connection of redis-py to `address`, and `connect` opens one to another node.

    Attributes:
        current: the connection of redis-py that was used last.
        zkcoord_batch: the running batch, in which several operations share round trips; None if there is none.
        zkcoord_on_answer: an operation with several requests calls it after each reply, to get more time.
    """

    zkcoord_batch: object = None
    _has_requested_slots = False

    def __init__(
        self,
        first: Any,
        address: Address | None,
        nodes: ClusterNodes,
        connect: Callable[[Address | None], Any],
    ) -> None:
        import redis

        self.current = first
        self.zkcoord_on_answer: Callable[[], None] = do_nothing
        self._nodes = nodes
        self._connect = connect
        self._errors = redis.exceptions
        # The node of `first`, which gets the commands for slots whose node is unknown.
        self._default_node = address
        own_id = self._cluster_command("MYID")
        # Learn all nodes now, for the time when this node is gone. Each row of the reply has a first and a last slot,
        # and then the master and its replicas, each as host, port, id and more. An empty host means that of the
        # replying node.
        for _, _, *servers in self._cluster_command("SLOTS") or ():
            for host, port, *node_details in servers:
                node_address = nodes.add(host.decode() if host else first.host, port)
                if own_id in node_details:
                    self._default_node = node_address
                    nodes.aliases[address] = node_address
        nodes.suspects.difference_update((address, self._default_node))
        self._connections = {self._default_node: first}  # the open connections by address

    def _cluster_command(self, subcommand: str) -> Any:
        """Send a CLUSTER command to the current node, and return its reply; None if the node refuses it."""
        self.current.send_command("CLUSTER", subcommand)
        with suppress(self._errors.ResponseError):  # a proxy, or a user with few rights
            return self.current.read_response()
        return None

    def masters(self) -> Iterator[Any]:
        """Yield a connection to each node that has slots. A proxy stands for all of them."""
        reported_addresses = {
            (host.decode() if host else self.current.host, port)
            for _, _, (host, port, *_), *_ in self._cluster_command("SLOTS") or ()
        }
        if not reported_addresses:
            yield self.current
        for reported_address in reported_addresses:
            address = self._nodes.add(*reported_address)
            if address not in self._connections:
                self._connections[address] = self._connect(address)
            self.current = self._connections[address]
            yield self.current

    def load_slots(self) -> None:
        """Read which node has each slot, unless all are known. Otherwise, each slot would cost a redirect."""
        if len(self._nodes.owners) < _SLOT_COUNT:
            for first, last, (host, port, *_), *_ in self._cluster_command("SLOTS") or ():
                address = self._nodes.add(host.decode() if host else self.current.host, port)
                self._nodes.owners |= dict.fromkeys(range(first, last + 1), address)

    def group_by_node(self, keys: Iterable[str]) -> list[list[str]]:
        """
        Group keys by the node that had them last, so that each group can go to its node in one round trip.

        Keys of unknown nodes form one group. Those of suspects are left out, for the caller to send one by one.
        """
        groups: dict[Address | None, list[str]] = {}
        for key in keys:
            groups.setdefault(self._nodes.owners.get(slot_of(key)), []).append(key)
        return [group for address, group in groups.items() if address not in self._nodes.suspects]

    def on_node[T](self, key: str, ask: Callable[[Any], T], *, may_share: bool = False) -> T:
        """
        Call `ask` with a connection to the node that has `key`, and return its result.

        `ask` sends a command and reads its reply. If it raises a redirect, it is called again for the node named there.
        MOVED also changes the slot's recorded node. ASK holds for one command only, which ASKING must precede.

        Any other error is raised. A failed connection or CLUSTERDOWN first makes the node a suspect, so that the
        caller's next try asks another node, which knows of a failover.

        With `may_share`, the connection takes part in the running batch, unless its node is a suspect or the slot is
        migrating.
        """
        slot = slot_of(key)
        nodes = self._nodes
        address = nodes.owners.get(slot)
        is_migrating = False
        if slot not in nodes.owners or address in nodes.suspects:
            # Without a usable node for the slot, ask another one, which redirects the command if it lacks the slot.
            address = nodes.preferred_node() if self._default_node in nodes.suspects else self._default_node
        for _ in range(_MAX_HOPS):
            try:
                with nodes.using(address):
                    if address not in self._connections:
                        self._connections[address] = self._connect(address)
                    node = self._connections[address]
                    self.current = node
                    if is_migrating:
                        node.send_command("ASKING")
                        node.read_response()
                    # ASKING covers only the next command. With this flag, `ask` sends a script's text at once, without
                    # trying its hash first.
                    node.zkcoord_has_one_command = is_migrating
                    skips_batch = is_migrating or address in nodes.suspects or not may_share
                    # If this is set, `ask` hands its command to the batch, which sends it through `send_batch`.
                    node.zkcoord_batch = None if skips_batch else self.zkcoord_batch
                    reply = ask(node)
                if not is_migrating:
                    nodes.owners[slot] = address
                return reply
            except self._errors.ResponseError as error:
                if re.search("(?i)clusterdown", describe_error(error)):
                    nodes.mark_failed(address)
                redirect = _REDIRECT.fullmatch(describe_error(error))
                if redirect is None:
                    raise
                address = nodes.add(redirect["host"] or self.current.host, int(redirect["port"]))
                is_migrating = redirect["kind"].lower() == "ask"
                if not is_migrating:
                    self._record_moved(slot, address)
            except self._errors.ConnectionError, self._errors.TimeoutError:
                nodes.mark_failed(address)
                self._connections.pop(address, None)  # redis-py has closed it
                raise
        raise ConnectionError("the nodes of the cluster disagree on which of them has the lock")

    def _record_moved(self, slot: int, address: Address) -> None:
        """
        Record a slot's new node after a MOVED redirect.

        The first time that this happens in a batch, read all slots: many more redirects would follow, each
        with a round trip of its own.
        """
        if self.zkcoord_batch is not None and not self._has_requested_slots:
            self._has_requested_slots = True
            self.load_slots()
        self._nodes.owners[slot] = address

    def send_batch(self, commands: list[tuple[Any, bytes]]) -> list[Any]:
        """
        Send each packed command over its connection, and only then read the replies.

        Return the replies in the order of the commands. An error reply is returned, not raised.
        """
        packets: dict[Any, list[bytes]] = {}
        for node, command in commands:
            packets.setdefault(node, []).append(command)
        try:
            for node, parts in packets.items():
                self.current = node
                node.send_packed_command([b"".join(parts)], check_health=False)
            return [self._read_reply(node) for node, _ in commands]
        except self._errors.ConnectionError, self._errors.TimeoutError:
            for address, node in self._connections.items():
                if node is self.current:
                    self._nodes.mark_failed(address)
            raise

    def _read_reply(self, node: Any) -> Any:
        """Read a node's next reply. An error reply is returned, not raised."""
        self.current = node
        try:
            return node.read_response()
        except self._errors.ResponseError as error:
            return error

    def disconnect(self) -> None:
        for connection in self._connections.values():
            connection.disconnect()


def slot_of(key: str) -> int:
    """Return the hash slot of a key that has a hash tag, which is the part in braces."""
    return crc_hqx(key.partition("{")[2].partition("}")[0].encode(), 0) % _SLOT_COUNT
