"""What all commands share: output formats, environment, pipes, terminals; and listing big and hostile trees."""

import errno
import json
import os
import shlex
import subprocess

import pytest
from click.shell_completion import shell_complete
from kazoo.security import make_acl, make_digest_acl

from tests.support.samples.members import add_member, identity, many_locks, tree
from tests.support.subprocesses import cli
from tests.support.waiting import PATIENCE_S, wait_until
from zkcoord.cli.app import cli as cli_command
from zkcoord.cli.app import run
from zkcoord.cli.common import exit_codes
from zkcoord.cli.common.options import CliSettings

pytestmark = pytest.mark.servers("embedded")

MARKERS = ("-lock-", "-__READ__", "-permit-")


@pytest.mark.slow
def test_many_locks_are_listed_in_order_and_nothing_is_changed(zkcoord, zk, root):
    many_locks(zk, root, 100)
    before = tree(zk, root)

    for output in ("plain", "json", "table"):
        code, out, err = zkcoord("locks", root, "-o", output)

        assert (exit_codes.OK, "") == (code, err)
        found = [lock["path"] for lock in json.loads(out)] if output == "json" else None
        lines = [line.split()[0] for line in out.splitlines() if line.startswith(root)]
        assert [f"{root}/{number:05}" for number in range(100)] == (found or lines)
    assert before == tree(zk, root)


def test_rows_come_in_order_of_path_segment_by_segment(zkcoord, zk, root):
    names = ("a", "a/b", "a/b/c", "a-b", "b/x", "b/y/z")
    for name in names:
        add_member(zk, f"{root}/{name}")

    _code, out, _err = zkcoord("locks", root, "--json")

    assert [f"{root}/{name}" for name in ("a", "a/b", "a/b/c", "a-b", "b/x", "b/y/z")] == [
        lock["path"] for lock in json.loads(out)
    ]


@pytest.mark.system
def test_first_row_comes_before_the_walk_ends(hosts, zk, root, embedded_server):
    add_member(zk, f"{root}/a")
    for number in range(300):
        zk.ensure_path(f"{root}/b/{number}")

    with embedded_server.faults.stall(path=f"{root}/b/*") as silence:
        process = cli.start(hosts, "locks", root)
        assert process.stdout.readline().startswith("LOCK")
        assert process.stdout.readline().startswith(f"{root}/a\t")
        wait_until(lambda: silence.hits)
        assert process.poll() is None
    assert (0, "", "") == cli.finish(process)


def test_filters(zkcoord, zk, root):
    old = identity(host="worker-1", pid=1, held_since="2020-01-01T00:00:00Z")
    add_member(zk, f"{root}/old", data=old)
    add_member(zk, f"{root}/new", data=identity(host="WORKER-2", pid=2))
    add_member(zk, f"{root}/new", data=identity(host="worker-3", pid=3, label="Nightly"))

    def listed(*arguments):
        return [
            lock["path"][len(root) + 1 :]
            for lock in json.loads(zkcoord("locks", root, "--json", *arguments)[1])
        ]

    assert ["new", "old"] == listed("--held")
    assert ["new"] == listed("--waiting")
    assert ["old"] == listed("--older-than", "1h")
    assert ["new", "old"] == listed("--host", "worker-*")
    assert ["new"] == listed("--host", "worker-2")
    assert ["new"] == listed("--host", "worker-3")  # which waits
    assert ["new"] == listed("--filter", "nightly")
    assert ["old"] == listed("--filter", "OLD")
    assert [] == listed("--host", "worker-2", "--older-than", "500ms", "--older-than", "1d")


@pytest.mark.parametrize(
    ("command", "filters"),
    [
        ("locks", "--filter none"),
        ("locks", "--held --host 'none-*' --older-than 86400s"),
        ("top", "--filter none"),
        ("top", "--waiting"),
        ("sessions", "--waiting"),
        ("gc", "--older-than 600s"),
    ],
)
def test_a_listing_that_a_filter_has_emptied_names_it(zkcoord, zk, root, command, filters):
    with zk.Lock(f"{root}/a"):
        code, out, err = zkcoord(command, root, *shlex.split(filters))

    assert (0, "") == (code, out)
    assert f" under {root} with {filters}\n" in err


@pytest.mark.parametrize("address", ["app:Hush@db:1", "redis://:Hush@db", "postgresql://db?password=Hush"])
def test_an_address_given_to_the_filter_host_is_not_repeated(zkcoord, zk, root, address):
    with zk.Lock(f"{root}/a"):
        code, out, err = zkcoord("locks", root, "--host", address)

    assert (0, "") == (code, out)
    assert f"no locks under {root} with --host " in err
    assert "Hush" not in err


def test_a_filter_from_a_variable_is_named_too(zkcoord, zk, root, monkeypatch):
    monkeypatch.setenv("ZKCOORD_LOCKS_WAITING", "1")
    monkeypatch.setenv("ZKCOORD_LOCKS_HELD", "0")
    with zk.Lock(f"{root}/a"):
        assert f"no locks under {root} with --waiting\n" == zkcoord("locks", root)[2]


def test_waiters_are_those_behind_the_holders(zkcoord, zk, root):
    for number in range(3):
        add_member(zk, f"{root}/l", data=identity(host="h", pid=number))

    _code, out, _err = zkcoord("holders", "--waiting", f"{root}/l", "--json")

    assert [(2, 1, False), (3, 2, False)] == [(m["position"], m["pid"], m["holds"]) for m in json.loads(out)]
    assert "nobody waits for" in zkcoord("holders", "--waiting", f"{root}/none")[2]


HOSTILE = {
    "escapes": b"\xff\x00\x1b[2J\x1b]0;title\x07\r\n",
    "label": identity(label="a\nb\tc\x1b[31m\u202e", host="h\r\n", pid=2**70, thread={"name": "\x9b1m"}),
    "megabyte": b"x" * 1_000_000,
    "nested": b'{"v":1,"host":' + b"[" * 60_000,
    "digits": b'{"v":1,"pid":' + b"9" * 50_000 + b"}",
    "surrogates": b'{"v":1,"label":"\\ud800x","since":"' + b"9" * 100 + b'"}',
}


@pytest.mark.parametrize("data", HOSTILE.values(), ids=HOSTILE)
@pytest.mark.parametrize("command", ["locks", "holders", "why", "deadlocks", "doctor", "revoke"])
def test_hostile_data_breaks_no_output(zkcoord, zk, root, data, command, monkeypatch):
    monkeypatch.setattr(
        "zkcoord.cli.commands.why._PREVIEW_AFTER_S", PATIENCE_S
    )  # a slow machine is told of the holder early
    for marker in MARKERS:
        for _ in range(2):
            add_member(zk, f"{root}/l{MARKERS.index(marker)}", marker, data)
    target = root if command in ("locks", "deadlocks", "doctor") else f"{root}/l0"
    # All members here are of one session, which may well wait for itself.
    codes = (exit_codes.OK, exit_codes.FAILED) if command == "deadlocks" else (exit_codes.OK,)

    for output in ("plain", "table", "json"):
        code, out, err = zkcoord(command, target, "-o", output)

        assert code in codes
        assert not (err and out)
        assert err.replace("\n", "").isprintable()
        assert out.replace("\t", "").replace("\n", "").isprintable()
        if output == "json":
            assert json.loads(out) or command == "deadlocks"
        if output == "plain" and out:
            assert 1 == len({line.count("\t") for line in out.splitlines()})


def test_long_and_strange_names_break_no_output(zkcoord, zk, root):
    name = "\u2028\u202e[red]" + "ü" * 3000
    path = f"{root}/{name}"
    add_member(zk, path, head="y" * 3000)

    for output in ("plain", "table", "json"):
        code, out, err = zkcoord("locks", root, "-o", output)

        assert (exit_codes.OK, "") == (code, err)
        assert out.replace("\t", "").replace("\n", "").isprintable()
    assert [path] == [lock["path"] for lock in json.loads(out)]
    assert 3000 < len(json.loads(out)[0]["holders"][0]["name"])


def test_every_option_has_a_variable_and_the_command_line_wins(capsys, monkeypatch, hosts, zk, root):
    add_member(zk, f"{root}/a")
    add_member(zk, f"{root}/b")
    add_member(zk, f"{root}/b")
    monkeypatch.setenv("ZKCOORD_HOSTS", hosts)
    monkeypatch.setenv("ZKCOORD_OUTPUT", "json")
    monkeypatch.setenv("ZKCOORD_LOCKS_WAITING", "1")

    assert exit_codes.OK == run(["locks", root])
    assert [f"{root}/b"] == [lock["path"] for lock in json.loads(capsys.readouterr().out)]
    assert exit_codes.OK == run(["locks", root, "-o", "plain"])
    assert capsys.readouterr().out.startswith("LOCK\t")
    monkeypatch.delenv("ZKCOORD_LOCKS_WAITING")
    monkeypatch.setenv("ZKCOORD_LOCKS_FILTER", f"{root}/a")
    assert exit_codes.OK == run(["locks", root])
    assert [f"{root}/a"] == [lock["path"] for lock in json.loads(capsys.readouterr().out)]
    monkeypatch.setenv("ZKCOORD_TIMEOUT", "none")
    assert exit_codes.USAGE == run(["locks", root])
    assert "ZKCOORD_TIMEOUT" in capsys.readouterr().err  # the user has written no --timeout


def test_command_line_wins_over_the_variable_of_another_option_for_the_same(monkeypatch):
    for variable, value, arguments, expected in (
        ("ZKCOORD_JSON", "1", ("-o", "table"), "table"),
        ("ZKCOORD_OUTPUT", "table", ("--json",), "json"),
    ):
        settings = CliSettings()
        with monkeypatch.context() as patch:
            patch.setenv(variable, value)
            cli_command.make_context("zkcoord", [*arguments, "locks"], obj=settings)
        assert expected == settings.output


def test_credentials_that_cannot_be_read_are_not_shown(capsys):
    assert exit_codes.USAGE == run(["locks", "--auth", "secret-word"])

    assert "secret-word" not in capsys.readouterr().err


def test_tls_options_are_checked(zkcoord, tmp_path):
    for arguments in (["--ca", "x"], ["--tls", "--ca", str(tmp_path / "none")], ["--tls", "--certfile", "x"]):
        code, _out, err = zkcoord("locks", *arguments)

        assert exit_codes.USAGE == code
        assert 1 == len(err.splitlines())


@pytest.mark.timing
@pytest.mark.parametrize("command", [("locks",), ("break", "/a", "--token", "1")])
def test_credentials_that_the_server_refuses_are_said_to_be_wrong(zkcoord, command):
    code, _out, err = zkcoord(*command, "--auth", "digset:user:password", "--timeout", "3")

    assert exit_codes.USAGE == code
    assert err.startswith("zkcoord: the server refuses these credentials")


def test_digest_credentials_open_what_they_protect(zkcoord, zk, root):
    zk.create(f"{root}", b"", makepath=True)
    zk.create(f"{root}/secret", b"", acl=[make_digest_acl("u", "pw", all=True)])

    assert exit_codes.USAGE == zkcoord("holders", f"{root}/secret")[0]
    assert exit_codes.OK == zkcoord("holders", f"{root}/secret", "--auth", "digest:u:pw")[0]
    zk.add_auth("digest", "u:pw")
    zk.delete(f"{root}/secret")


@pytest.mark.parametrize(
    "acl",
    [
        "digest:app:s3cret:cdrwa",  # the password instead of its hash: nobody would get in
        "digest:s3cret:cdrwa",
        "digest:app:8RherDWkbNF7euIUssjzZr2OWWE=",
        "digest:app:8RherDWkbNF7euIUssjzZr2OWWE=:cdrwx",
        "digest:app:8RherDWkbNF7euIUssjzZr2OWWE=:",
        ":anyone:r",
        "world",
    ],
)
def test_acls_that_nobody_meant_are_refused_without_being_shown(zkcoord, acl):
    code, _out, err = zkcoord("locks", "--acl", acl)

    assert exit_codes.USAGE == code
    assert "SCHEME:ID:PERMISSIONS" in err
    assert "s3cret" not in err


def test_acls_are_read_as_zookeepers_own_command_line_writes_them():
    settings = CliSettings()
    acls = ("digest:app:8RherDWkbNF7euIUssjzZr2OWWE=:cdrwa", "ip:10.0.0.0/8:r", "auth::rc")
    arguments = [word for acl in acls for word in ("--acl", acl)]
    cli_command.make_context("zkcoord", [*arguments, "locks"], obj=settings)

    assert (
        make_acl("digest", "app:8RherDWkbNF7euIUssjzZr2OWWE=", all=True),
        make_acl("ip", "10.0.0.0/8", read=True),
        make_acl("auth", "", read=True, create=True),
    ) == settings.acl


@pytest.mark.system
@pytest.mark.parametrize("output", ["plain", "table", "json"])
def test_closed_pipe_is_no_traceback(hosts, zk, root, output):
    many_locks(zk, root, 250)  # more than a pipe's writer keeps back
    process = cli.start(hosts, "locks", root, "-o", output)
    process.stdout.close()

    process.stdout = None
    code, _out, err = cli.finish(process)

    assert (exit_codes.PIPE_CLOSED, "") == (code, err)


@pytest.mark.system
@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs a full disk")
def test_full_disk_is_one_line_and_no_traceback(hosts):
    with open("/dev/full", "w") as full:
        command, env = [*cli.PROGRAM, "locks", "--json"], cli.environment(hosts, PYTHONUNBUFFERED="")
        done = subprocess.run(command, env=env, stdout=full, stderr=subprocess.PIPE, text=True)

    assert (exit_codes.INTERNAL, 1) == (done.returncode, len(done.stderr.splitlines())), done.stderr
    assert os.strerror(errno.ENOSPC) in done.stderr


@pytest.mark.system
@pytest.mark.skipif(os.name != "posix", reason="needs a pseudo-terminal")
def test_colours_are_for_terminals_that_want_them(hosts, zk, root):
    add_member(zk, f"{root}/a", data=b"\x1b[2J")

    code, bold = cli.on_terminal(hosts, "locks", root).finish()
    _code, plain = cli.on_terminal(hosts, "locks", root, NO_COLOR="1", TERM="dumb").finish()

    assert 0 == code
    assert b"\x1b[1m" in bold
    assert b"\x1b[2J" not in bold
    assert b"\x1b" not in plain
    assert b"LOCK" in plain


@pytest.mark.parametrize("command", ["locks", "holders"])
def test_session_that_dies_under_a_command_gives_one_line_and_69(zkcoord, zk, root, embedded_server, command):
    add_member(zk, f"{root}/a")

    with embedded_server.faults.expire(operation="multiRead", path=f"{root}/a/*"):
        code, out, err = zkcoord(command, root if command == "locks" else f"{root}/a")

    assert (exit_codes.UNAVAILABLE, "") == (code, out)
    assert 1 == len(err.splitlines()), err
    assert err.startswith("zkcoord: ")


@pytest.mark.system
@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion(hosts, shell):
    script = subprocess.run(
        cli.PROGRAM,
        env=cli.environment(hosts, _ZKCOORD_COMPLETE=f"{shell}_source"),
        capture_output=True,
        text=True,
    )
    words = subprocess.run(
        cli.PROGRAM,
        env=cli.environment(
            hosts, _ZKCOORD_COMPLETE="bash_complete", COMP_WORDS="zkcoord ho", COMP_CWORD="1"
        ),
        capture_output=True,
        text=True,
    )

    assert "_ZKCOORD_COMPLETE" in script.stdout
    assert "holders" in words.stdout


def test_command_of_run_is_completed_like_a_file(monkeypatch, capsys):
    monkeypatch.setenv("COMP_WORDS", "zkcoord run /a -- ./de")
    monkeypatch.setenv("COMP_CWORD", "4")

    shell_complete(cli_command, {}, "zkcoord", "_ZKCOORD_COMPLETE", "bash_complete")

    assert "file,./de" == capsys.readouterr().out.strip()
