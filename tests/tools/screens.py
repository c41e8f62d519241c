"""
The screens that the pages show, made by the commands themselves: ``python -m tests.tools.screens`` writes them anew.

The locks are made up, of fixed members on a fresh server, so that the same screens come out each time.
"""

import io
import json
import re
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock

from kazoo.client import KazooClient
from rich.console import Console
from rich.text import Text

from zkcoord.cli.app import run
from zkcoord.cli.common.liveness import ClientConnection
from zkcoord.server import EmbeddedServer

IMAGES = Path(__file__).resolve().parents[2] / "docs" / "images"

WIDTH = 110

TOKEN = r"\b1\d{15}\b"
FIRST_TOKEN = 1_797_000_000_000_016

#: What is shown, by the name of its picture.
COMMANDS = {
    "locks": "zkcoord locks /locks",
    "holders": "zkcoord holders /locks/orders",
    "why": "zkcoord why /locks/stock",
    "deadlocks": "zkcoord deadlocks /locks",
}

#: What README.md shows, as text: an index page has no pictures of ours.
FRONT_PAGE = "zkcoord locks /locks"

#: A web page cuts off a wider block of text.
FRONT_WIDTH = 80

#: Path, marker, who (host, pid, thread, label), and since when: seconds, over an hour, where ages are shown in minutes,
#: and half a minute into each.
MEMBERS = (
    ("orders", "-lock-", ("report-29341760-k8t2d", 1, "MainThread", "nightly report"), 7530),
    ("orders", "-lock-", ("checkout-7d9f8b6c5d-m8vtz", 8, "MainThread", None), 4230),
    ("stock", "-lock-", ("checkout-7d9f8b6c5d-m8vtz", 8, "MainThread", None), 4290),
    ("stock", "-lock-", ("checkout-7d9f8b6c5d-x2kqp", 7, "pool-4", None), 3870),
    ("invoices", "-__READ__", ("checkout-7d9f8b6c5d-x2kqp", 7, "pool-1", None), 94_530),
    ("invoices", "-__READ__", ("checkout-7d9f8b6c5d-r5wjn", 7, "pool-2", None), 94_530),
    ("mail", "-permit-", ("checkout-7d9f8b6c5d-r5wjn", 7, "pool-5", None), 9030),
    ("north", "-lock-", ("ledger-0", 12, "MainThread", "resettle north"), 5430),
    ("south", "-lock-", ("ledger-1", 12, "MainThread", "resettle south"), 5430),
    ("north", "-lock-", ("ledger-1", 12, "MainThread", "resettle south"), 5370),
    ("south", "-lock-", ("ledger-0", 12, "MainThread", "resettle north"), 5370),
)


class Screen(io.StringIO):
    """A terminal."""

    def isatty(self) -> bool:
        return True


@contextmanager
def stage() -> Iterator[str]:
    """Give the hosts of a server with the members."""
    with EmbeddedServer() as server:
        client = KazooClient(server.hosts, timeout=30.0)
        client.start()
        try:
            client.ensure_path("/locks")
            client.create("/locks/mail", b'{"v":1,"permits":4}')
            for number, (path, marker, who, since_s) in enumerate(MEMBERS):
                host, pid, thread, label = who
                since = datetime.now(UTC) - timedelta(seconds=since_s)
                data = {
                    "v": 1,
                    "host": host,
                    "boot": host,
                    "pid": pid,
                    "thread": {"id": 1, "name": thread, "key": thread},
                    "label": label,
                    "since": since.strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
                }
                client.create(
                    f"/locks/{path}/_c_{uuid.UUID(int=number)}{marker}",
                    json.dumps(data).encode(),
                    ephemeral=True,
                    sequence=True,
                    makepath=True,
                )
            yield server.hosts
        finally:
            client.stop()
            client.close()


def heard_a_second_ago(told: list[ClientConnection], own: int) -> list[ClientConnection]:
    """Stand in for what depends on the moment."""
    return [replace(one, silent_s=1.0) for one in told if one.session != own]


def shown(hosts: str, command: str, width: int = WIDTH) -> str:
    """Run a command on a terminal; give all that it shows, with its colours."""
    screen = Screen()
    program, *arguments = command.split()
    assert "zkcoord" == program
    terminal = {"COLUMNS": str(width), "LINES": "40", "TERM": "xterm-256color", "ZKCOORD_HOSTS": hosts}
    with (
        mock.patch.dict("os.environ", terminal),
        mock.patch("zkcoord.cli.common.liveness._with_silences", heard_a_second_ago),
        redirect_stdout(screen),
    ):
        run(arguments)
    # A server's tokens begin at the moment of its start: here it is always the same one.
    tokens = sorted(map(int, re.findall(TOKEN, screen.getvalue())))
    return re.sub(TOKEN, lambda found: str(FIRST_TOKEN + int(found[0]) - tokens[0]), screen.getvalue())


def plain(command: str, output: str) -> str:
    """Return a screen as text."""
    lines = Text.from_ansi(f"$ {command}\n{output}").plain.rstrip().splitlines()
    return "".join(f"{line.rstrip()}\n" for line in lines)


def picture(name: str, command: str, output: str) -> str:
    """Draw a screen as SVG, without fonts from elsewhere."""
    console = Console(record=True, width=WIDTH, file=io.StringIO(), force_terminal=True)
    console.print(Text.from_ansi(f"$ {command}\n{output}"), soft_wrap=True)
    drawn = console.export_svg(title="zkcoord", unique_id=f"zkcoord-{name}")
    return re.sub(r" *@font-face \{.*?\}\n", "", drawn, flags=re.DOTALL)


def words(drawn: str) -> list[str]:
    """Return the text of a picture, without how it is drawn."""
    return re.findall(r"<text[^>]*>([^<]*)</text>", drawn)


def main() -> None:
    IMAGES.mkdir(exist_ok=True)
    with stage() as hosts:
        for name, command in COMMANDS.items():
            drawn = picture(name, command, shown(hosts, command))
            (IMAGES / f"{name}.svg").write_text(drawn, "utf-8")
            print(f"docs/images/{name}.svg")
        print("for README.md:", plain(FRONT_PAGE, shown(hosts, FRONT_PAGE, FRONT_WIDTH)), sep="\n")


if __name__ == "__main__":
    main()
