"""
`ClusterConnection`: sends each command to the node of a Redis Cluster that has its keys.

redis-py's client of clusters would not do: it retries and sleeps past any deadline, and cannot be aborted.
"""

import re
from binascii import crc_hqx
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from zkcoord._runtime import clock
from zkcoord._stores.leases.backend import describe_error, do_nothing
from zkcoord._stores.redis.settings import Address

_SLOTS = 16384

#: Depending on its version, redis-py has the kind in the class of the error, or in its text.
_REDIRECT = re.compile(r"(?i).*?(?P<kind>moved|ask)(Error:)? \d+ (?P<host>\S*):(?P<port>\d+)")

#: Most nodes that one command is sent to. During a failover, two may point at each other.
_HOPS = 4

#: How long other threads wait for the one that tries a node after its failure, in seconds.
_PROBE_S = 0.25


class ClusterNodes:
    """
    What all connections of a client know about its servers. None stands for the address in its settings. Thread-safe.

    Attributes:
        owners: by slot, as far as they are known.
        aliases: for an address in the settings, the one by which the cluster knows the node that last answered there.
        suspects: the nodes that have not answered since their last failure.
    """

    def __init__(self, known: list[Address], remap: Callable[[Address], Address] | None) -> None:
        self._failures: dict[Address | None, int] = dict.fromkeys(known, 0) if known else {None: 0}
        self._remap = remap
        self.aliases: dict[Address | None, Address] = {}
        self.owners: dict[int, Address | None] = {}
        self.suspects: set[Address | None] = set()
        self._probes: dict[Address | None, list[float]] = {}  # since when a thread tries a suspect

    def preferred_node(self) -> Address | None:
        """Return the node whose last failure is longest ago."""
        return min(self._failures.copy().items(), key=lambda item: item[1])[0]

    def add(self, host: str, port: int) -> Address:
        """Note a node by the address that the cluster tells; return how this client reaches it."""
        address = self._remap((host, port)) if self._remap else (host, port)
        self._failures.setdefault(address, 0)
        return address

    def mark_failed(self, address: Address | None) -> None:
        """Ask other nodes from now on: one of them may have taken over."""
        address = self.aliases.get(address, address)
        for one in [*(alias for alias, node in self.aliases.copy().items() if node == address), address]:
            self._failures[one] = max(self._failures.copy().values()) + 1
            self.suspects.add(one)

    @contextmanager
    def using(self, address: Address | None) -> Iterator[None]:
        """Let only one thread wait for a suspect. The others have locks on other nodes to renew."""
        ours = [clock.now()]
        try:
            while address in self.suspects and (probe := self._probes.setdefault(address, ours)) is not ours:
                if clock.now() >= probe[0] + _PROBE_S:
                    raise ConnectionError("the node of the cluster that has the lock does not answer")
                clock.sleep(0.01)
            yield
            self.suspects.discard(address)
        finally:
            if self._probes.get(address) is ours:
                del self._probes[address]


class ClusterConnection:
    """
    Connections to the nodes of a cluster, for one thread at a time.

    Attributes:
        current: the connection that was used last.
    """

    zkcoord_batch: object = None  # see `leases.batch`
    _has_asked_for_slots = False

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
        self._home = address
        own_id = self._tell("MYID")
        for _, _, *servers in self._tell("SLOTS") or ():  # for when this node is gone
            for host, port, *more in servers:
                known = nodes.add(host.decode() if host else first.host, port)
                if own_id in more:
                    self._home = known
                    nodes.aliases[address] = known
        nodes.suspects.difference_update((address, self._home))
        self._open = {self._home: first}

    def _tell(self, what: str) -> Any:
        self.current.send_command("CLUSTER", what)
        with suppress(self._errors.ResponseError):  # a proxy, or a user with few rights
            return self.current.read_response()
        return None

    def masters(self) -> Iterator[Any]:
        """Yield a connection to each node that has slots. A proxy stands for all of them."""
        places = {
            (host.decode() if host else self.current.host, port)
            for _, _, (host, port, *_), *_ in self._tell("SLOTS") or ()
        }
        if not places:
            yield self.current
        for place in places:
            address = self._nodes.add(*place)
            if address not in self._open:
                self._open[address] = self._connect(address)
            self.current = self._open[address]
            yield self.current

    def load_slots(self) -> None:
        """Ask which node has each slot, unless that is known. Otherwise, each slot would cost a redirect."""
        if len(self._nodes.owners) < _SLOTS:
            for first, last, (host, port, *_), *_ in self._tell("SLOTS") or ():
                address = self._nodes.add(host.decode() if host else self.current.host, port)
                self._nodes.owners |= dict.fromkeys(range(first, last + 1), address)

    def group_by_node(self, keys: Iterable[str]) -> list[list[str]]:
        """Group keys by the node that had them last. Leaves out those of nodes that have failed lately."""
        groups: dict[Address | None, list[str]] = {}
        for key in keys:
            groups.setdefault(self._nodes.owners.get(slot_of(key)), []).append(key)
        return [group for address, group in groups.items() if address not in self._nodes.suspects]

    def on_node[T](self, key: str, ask: Callable[[Any], T], *, may_share: bool = False) -> T:
        """
        Call `ask`, which sends one command and reads its answer, with a connection to the node that has a key.

        With `may_share`, that connection takes part in the running batch, unless its node has failed lately.
        """
        slot = slot_of(key)
        nodes = self._nodes
        address = nodes.owners.get(slot)
        is_moving = False
        if slot not in nodes.owners or address in nodes.suspects:
            address = nodes.preferred_node() if self._home in nodes.suspects else self._home
        for _ in range(_HOPS):
            try:
                with nodes.using(address):
                    if address not in self._open:
                        self._open[address] = self._connect(address)
                    node = self._open[address]
                    self.current = node
                    if is_moving:
                        node.send_command("ASKING")
                        node.read_response()
                    node.zkcoord_has_one_command = is_moving  # ASKING covers only the next one
                    is_alone = is_moving or address in nodes.suspects or not may_share
                    node.zkcoord_batch = None if is_alone else self.zkcoord_batch
                    answer = ask(node)
                if not is_moving:
                    nodes.owners[slot] = address
                return answer
            except self._errors.ResponseError as error:
                if re.search("(?i)clusterdown", describe_error(error)):
                    nodes.mark_failed(address)
                redirect = _REDIRECT.fullmatch(describe_error(error))
                if redirect is None:
                    raise
                address = nodes.add(redirect["host"] or self.current.host, int(redirect["port"]))
                is_moving = redirect["kind"].lower() == "ask"
                if not is_moving:
                    self._note_moved(slot, address)
            except self._errors.ConnectionError, self._errors.TimeoutError:
                nodes.mark_failed(address)
                self._open.pop(address, None)  # redis-py has closed it
                raise
        raise ConnectionError("the nodes of the cluster disagree on which of them has the lock")

    def _note_moved(self, slot: int, address: Address) -> None:
        """Note a redirect. In a batch, many more would follow, each with a round trip of its own."""
        if self.zkcoord_batch is not None and not self._has_asked_for_slots:
            self._has_asked_for_slots = True
            self.load_slots()
        self._nodes.owners[slot] = address

    def send_batch(self, commands: list[tuple[Any, bytes]]) -> list[Any]:
        """Send each packed command over its connection, and only then read the answers. Errors of Redis are answers."""
        packets: dict[Any, list[bytes]] = {}
        for node, command in commands:
            packets.setdefault(node, []).append(command)
        try:
            for node, parts in packets.items():
                self.current = node
                node.send_packed_command([b"".join(parts)], check_health=False)
            return [self._read_answer(node) for node, _ in commands]
        except self._errors.ConnectionError, self._errors.TimeoutError:
            for address, node in self._open.items():
                if node is self.current:
                    self._nodes.mark_failed(address)
            raise

    def _read_answer(self, node: Any) -> Any:
        self.current = node
        try:
            return node.read_response()
        except self._errors.ResponseError as error:
            return error

    def disconnect(self) -> None:
        """Close all connections."""
        for connection in self._open.values():
            connection.disconnect()


def slot_of(key: str) -> int:
    """Return the slot of a key with a hash tag."""
    return crc_hqx(key.partition("{")[2].partition("}")[0].encode(), 0) % _SLOTS
