"""``python -m tests.hosts.apps shop``: take one application through the scenario, and print each step."""

import signal
import tempfile
from pathlib import Path

import click

from tests.hosts.apps.backups import Backups
from tests.hosts.apps.gateway import Gateway
from tests.hosts.apps.scenario import play
from tests.hosts.apps.shop import Shop

APPLICATIONS = {kind.name: kind for kind in (Backups, Shop, Gateway)}


@click.command()
@click.argument("name", type=click.Choice(list(APPLICATIONS)))
@click.option(
    "--round-trip", "round_trip_ms", default=2, show_default=True, help="Milliseconds to the store."
)
@click.option("--scale", default=1, show_default=True, help="Multiplies the traffic.")
@click.option(
    "--keep", type=click.Path(file_okay=False), help="A new directory for the hosts' files and logs."
)
@click.option("--busy", is_flag=True, help="The machine has other work: accept warnings about late runs.")
def main(name, round_trip_ms, scale, keep, busy):
    """Exit with 1 if an operator would have seen a problem."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the hosts and servers then, too.
    with tempfile.TemporaryDirectory(prefix="zkcoord-") as scratch:
        directory = Path(keep or scratch).resolve()
        with APPLICATIONS[name](directory, round_trip_ms / 1000, scale) as app:
            problems = play(app, is_busy=busy)
    click.echo(f"{name} at {round_trip_ms} ms and scale {scale}: {len(problems) or 'no'} problems")
    raise SystemExit(bool(problems))


if __name__ == "__main__":
    main()
