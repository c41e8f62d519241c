"""``python -m tests.tools.bench.trips``: round trips, requests and memory of each lock and recipe, beside kazoo's."""

import tracemalloc
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

import click
from kazoo.client import KazooClient

from tests.support.faults.trips import TripProxy
from tests.support.servers.zookeeper import find_zookeeper, first_address
from tests.support.waiting import PATIENCE_S
from tests.tools.bench.fleets import FLEETS
from tests.tools.bench.scenes import SCENES, Scene, Stage
from zkcoord import Coordinator

#: The usual size, and ten times that.
SIZES = 5, 50

#: zkcoord's scene, kazoo's, and their sizes.
ROWS = {name: (*scenes, SIZES) for name, scenes in SCENES.items()} | FLEETS

#: kazoo's counter gives up at the first conflict, unless its client retries.
_RETRY = {"max_tries": -1, "delay": 0.005, "max_delay": 0.5}


def _play(
    scene: Scene,
    hosts: str,
    via: str,
    size: int,
    is_kazoo: bool,
    step: Callable[..., AbstractContextManager[None]],
) -> None:
    with Coordinator(hosts, session_timeout=30) as other, ExitStack() as stack:
        other.connect(timeout=PATIENCE_S)
        root = other.client.create(f"/trips-{uuid.uuid4().hex}")
        stack.callback(other.client.delete, root, recursive=True)
        client: KazooClient | Coordinator
        if is_kazoo:
            client = KazooClient(via, timeout=30, command_retry=_RETRY)
            stack.callback(client.close)
            stack.callback(client.stop)
            client.start()
        else:
            client = stack.enter_context(Coordinator(via, session_timeout=30))
            client.connect(timeout=PATIENCE_S)
        scene(Stage(client, other, f"{root}/it", size, step))


def traffic(
    scene: Scene, hosts: str, size: int, delay_s: float, is_kazoo: bool = False
) -> dict[str, tuple[float, float]]:
    """Return the round trips and the requests of one call of each step. A step without a name warms up."""
    found = {}

    @contextmanager
    def step(name: str, calls: int = 1) -> Iterator[None]:
        with proxy.counting(delay_s) as cost:
            yield
        if name:
            found[name] = cost.trips / calls, len(cost.operations) / calls

    with TripProxy(*first_address(hosts)) as proxy:
        _play(scene, hosts, proxy.hosts, size, is_kazoo, step)
    return found


def memory(scene: Scene, hosts: str, size: int, is_kazoo: bool = False) -> dict[str, float]:
    """Return the peak of what Python allocates in each step, in KB. No proxy runs, since it would count, too."""
    found = {}

    @contextmanager
    def step(name: str, calls: int = 1) -> Iterator[None]:
        tracemalloc.start()
        try:
            yield
            found[name] = tracemalloc.get_traced_memory()[1] / 1000
        finally:
            tracemalloc.stop()

    _play(scene, hosts, hosts, size, is_kazoo, step)
    return found


def _cells(
    scene: Scene, hosts: str, sizes: tuple[int, ...], delay_s: float, is_kazoo: bool
) -> dict[str, list[str]]:
    sent = [traffic(scene, hosts, size, delay_s, is_kazoo) for size in sizes]
    peaks = [memory(scene, hosts, size, is_kazoo) for size in sizes]
    return {
        step: [
            *(" / ".join(f"{round(one[step][column], 1):g}" for one in sent) for column in (0, 1)),
            " / ".join(f"{one[step]:.0f}" for one in peaks),
        ]
        for step in sent[0]
    }


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(ROWS)))
@click.option(
    "--delay", type=click.FloatRange(0.001, 1), default=0.005, help="Seconds; more on a busy machine."
)
@click.option("--size", type=click.IntRange(2), multiple=True, help="In place of each row's own sizes.")
def main(names: tuple[str, ...], delay: float, size: tuple[int, ...]) -> None:
    """Print a table with the figures at each size: round trips and requests for one call, memory for all."""
    server = find_zookeeper()
    server.start()
    try:
        click.echo(
            "| what (size) | call | round trips | kazoo | requests | kazoo | KB | kazoo |\n"
            + "|---" * 8
            + "|"
        )
        for name in names or ROWS:
            scene, peer, sizes = ROWS[name]
            sizes = size or sizes
            theirs = _cells(peer, server.hosts, sizes, delay, True) if peer else {}
            title = f"{name} ({' / '.join(map(str, sizes))} {scene.__doc__})"
            for step, ours in _cells(scene, server.hosts, sizes, delay, False).items():
                pairs = zip(ours, theirs.get(step, [""] * len(ours)), strict=True)
                click.echo(f"| {title} | {step} | {' | '.join(cell for pair in pairs for cell in pair)} |")
                title = ""
    finally:
        server.stop()


if __name__ == "__main__":
    main()
