"""
Records what a release offers and stores: ``python -m tests.tools.record TAG``.

It installs the release from git and writes ``tests/releases/recorded/TAG``. It needs Redis.
With ``--unreleased``, it records only the pickles and the newest stored forms of a commit between two releases.
"""

import argparse
import base64
import json
import re
import shutil
import socket
import sqlite3
import time
import zipfile
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

from tests.releases.running import PROGRAMS, REPOSITORY, fresh_host, install_release
from tests.releases.samples import RECORDED, connected, dump_keys, dump_znodes, redis_servers
from tests.support.waiting import PATIENCE_S, wait_until

LISTS = {
    "names": "names.record",
    "commands": "settings.commands",
    "variables": "settings.variables",
    "loggers": "settings.loggers",
    "output": "output.record",
}


def record(python, folder):
    save = partial(_save, folder)
    with fresh_host(python) as host:
        lists = {name: save(name, host.call(program)) for name, program in LISTS.items()}
        _record_pickles(host, save)
    with fresh_host(python) as host:
        readers, at = host.call("stored.write"), time.time()
        save(
            "recipes",
            {
                "at": at,
                "znodes": dump_znodes(host.hosts),
                "read": _without_errors(host.call("stored.read", readers, at)),
            },
        )
    with fresh_host(python) as host:
        save("held-zookeeper", _held(host, "zookeeper", lambda: dump_znodes(host.hosts)))
        if "zkcoord:SqlLock" in lists["names"]:
            with closing(sqlite3.connect(host.folder / "locks.db")) as database:
                save("held-sql", _held(host, "sqlite:///locks.db", lambda: list(database.iterdump())))
        if "zkcoord:RedisLock" in lists["names"]:
            with redis_servers(1) as (store, [redis]):
                save("held-redis", _held(host, store, lambda: dump_keys(redis)))
        if "zkcoord serve --data VALUE" in lists["commands"]:
            save("serve-data", _data_folder(host, folder / "serve-data.zip"), depth=1)
    if "zkcoord reschedule" in lists["commands"]:  # since 0.2.0, like all that follows
        _record_records(python, save)
        _record_lines(python, save)
    if "zkcoord cron" in lists["commands"]:  # since 0.3.0
        _record_permits(python, save)
        _record_floor(python, save)
        _record_timers(python, save, "timers")
    if "zkcoord.testing:fake_store" in lists["names"]:  # since 0.4.0
        _record_timers(python, save, "deployments")
    if "zkcoord reserve" in lists["commands"]:  # since 2.0.0
        with fresh_host(python) as host:
            record_places(host, save, "reservations")
    if "zkcoord.celery:UniqueTask" in lists["names"]:  # since 2.2.0
        with fresh_host(python) as host:
            record_places(host, save, "unique")
    if "zkcoord.recipes:RateLimit" in lists["names"]:  # since 2.3.0
        _record_members(python, save)
        for program in ("starts", "kinds"):
            with fresh_host(python) as host:
                record_places(host, save, program)
    if "zkcoord.recipes:Window" in lists["names"]:  # since 2.4.0
        _record_newest_forms(python, save)


def record_unreleased(python, folder):
    save = partial(_save, folder)
    with fresh_host(python) as host:
        _record_pickles(host, save)
    _record_newest_forms(python, save)


def _save(folder, name, value, depth=2):
    (folder / f"{name}.json").write_text(_in_lines(value, depth) + "\n", "utf-8")
    return value


def _record_pickles(host, save):
    pickles = host.call("pickles.record")
    save("pickles", {"pickles": pickles, "read": _without_errors(host.call("pickles.load", pickles))})


def _record_newest_forms(python, save):
    with fresh_host(python) as host:
        record_places(host, save, "windows")
    _record_timers(python, save, "tenants")


def record_places(host, save, program):
    def places(store, dump):
        host.call(f"{program}.write", store)
        return {"stored": dump(), "read": _without_errors(host.call(f"{program}.read", store))}

    save(f"{program}-zookeeper", places("zookeeper", lambda: dump_znodes(host.hosts)))
    with closing(sqlite3.connect(host.folder / "locks.db")) as database:
        save(f"{program}-sql", places("sqlite:///locks.db", lambda: list(database.iterdump())))
    with redis_servers(1) as (store, [redis]):
        save(f"{program}-redis", places(store, lambda: dump_keys(redis)))


def _record_permits(python, save):
    def permits(store, dump):
        with host.holding(store, "permits.hold"):
            held = {"stored": dump(), "read": _without_errors(host.call("permits.look", store))}
        return held | {"limits": host.call("permits.limits", store)}

    with fresh_host(python) as host:
        with closing(sqlite3.connect(host.folder / "locks.db")) as database:
            save("permits-sql", permits("sqlite:///locks.db", lambda: list(database.iterdump())))
        with redis_servers(1) as (store, [redis]):
            save("permits-redis", permits(store, lambda: dump_keys(redis)))


def _record_members(python, save):
    def members(store, dump):
        with host.holding(store, "members.hold"):
            return {"stored": dump(), "read": _without_errors(host.call("members.look", store))}

    with fresh_host(python) as host:
        with closing(sqlite3.connect(host.folder / "locks.db")) as database:
            save("members-sql", members("sqlite:///locks.db", lambda: list(database.iterdump())))
        with redis_servers(1) as (store, [redis]):
            save("members-redis", members(store, lambda: dump_keys(redis)))


def _record_floor(python, save):
    with fresh_host(python) as host:
        with closing(sqlite3.connect(host.folder / "locks.db")) as database:
            host.call("permits.token", "sqlite:///locks.db", "released")
            # The first new row of a process deletes those that were released long ago, and raises the floor.
            database.executescript("UPDATE zkcoord_locks SET token = token - 3600000000")
            host.call("permits.token", "sqlite:///locks.db", "later")
            save("floor-sql", {"stored": list(database.iterdump())})
        with redis_servers(1) as (store, [redis]):
            host.call("permits.token", store, "released")
            save("floor-redis", {"stored": dump_keys(redis)})


def _record_timers(python, save, program):
    def timers(store, dump):
        host.call(f"{program}.write", store)
        stored, at = dump(), time.time()
        return {"at": at, "stored": stored, "read": _without_errors(host.call(f"{program}.read", store, at))}

    with fresh_host(python) as host:
        save(f"{program}-zookeeper", timers("zookeeper", lambda: dump_znodes(host.hosts)))
        with closing(sqlite3.connect(host.folder / "locks.db")) as database:
            save(f"{program}-sql", timers("sqlite:///locks.db", lambda: list(database.iterdump())))
        with redis_servers(1) as (store, [redis]):
            save(f"{program}-redis", timers(store, lambda: dump_keys(redis)))


def _record_records(python, save):
    def records(store, dump):
        host.call("records.write", store)
        return {"stored": dump(), "read": _without_errors(host.call("records.read", store))}

    with fresh_host(python) as host:
        save("records-zookeeper", records("zookeeper", lambda: dump_znodes(host.hosts)))
        with closing(sqlite3.connect(host.folder / "locks.db")) as database:
            save("records-sql", records("sqlite:///locks.db", lambda: list(database.iterdump())))
        with redis_servers(1) as (store, [redis]):
            save("records-redis", records(store, lambda: dump_keys(redis)))


def _record_lines(python, save):
    def line(store, count, dump):
        with host.waiting(store) as add:
            for number, label in enumerate(("first", "second"), 1):
                add(label)
                wait_until(lambda number=number: count() == number)
            return {"stored": dump(), "read": host.call("sharing.line", store)}

    def in_redis():
        return min(client.zcard("zkcoord:line:/shared/line") for client in clients)

    def in_table():
        return database.execute("SELECT count(*) FROM zkcoord_locks WHERE token < 0").fetchone()[0]

    with fresh_host(python) as host:
        with closing(sqlite3.connect(host.folder / "locks.db")) as database:
            save("line-sql", line("sqlite:///locks.db", in_table, lambda: list(database.iterdump())))
        for name, count in (("line-redis", 1), ("line-redlock", 3)):
            with redis_servers(count) as (store, clients):
                save(name, line(store, in_redis, lambda: list(map(dump_keys, clients))))
        with redis_servers(3) as (store, clients):
            save("held-redlock", _held(host, store, lambda: list(map(dump_keys, clients))))


def _without_errors(read):
    errors = {name: one for name, one in read.items() if isinstance(one, str)}
    assert not errors, f"the release cannot read its own samples: {errors}"
    return read


def _held(host, store, dump):
    with host.holding(store) as kinds:
        return {"kinds": kinds, "stored": dump(), "holders": host.call("sharing.holders", store)}


def _data_folder(host, target):
    """Archive the folder of a server that was once stopped and once killed; return its znodes."""
    for program, end in (("stored.write", "terminate"), ("pickles.record", "kill")):
        with host.start(
            host.python, "-I", PROGRAMS, "zkcoord", "serve", "--port", "0", "--data", "data"
        ) as server:
            hosts = re.search(r"127\.0\.0\.1:\d+", server.stdout.readline())[0]
            replace(host, hosts=hosts).call(program)
            if end == "terminate":
                _move_into_snapshot(hosts, host.folder / "data")
            znodes = dump_znodes(hosts)
            getattr(server, end)()
            server.wait(PATIENCE_S)
    with zipfile.ZipFile(target, "w") as archive:
        for path in sorted((host.folder / "data").rglob("*")):
            if path.is_file():
                entry = zipfile.ZipInfo(str(path.relative_to(host.folder / "data")))
                archive.writestr(entry, path.read_bytes(), zipfile.ZIP_DEFLATED)
    return znodes


def _move_into_snapshot(hosts, folder):
    """Write until the server makes a snapshot, and delete the files that it replaces."""
    first = set(folder.glob("version-2/*"))
    with connected(hosts) as client:
        client.create("/filler")
        for _ in range(1000):
            client.set("/filler", bytes(1_000_000))
            if set(folder.glob("version-2/log.*")) - first:
                break
        client.delete("/filler")
    wait_until(lambda: set(folder.glob("version-2/snapshot.*[!~]")) - first)
    for path in first:
        path.unlink()


def _in_lines(value, depth, indent=""):
    """Return JSON with a line for each entry of the outer levels."""
    if not depth or not isinstance(value, dict | list):
        return json.dumps(value)
    inner = indent + " "
    if isinstance(value, list):
        return "[\n" + ",\n".join(inner + json.dumps(one) for one in value) + f"\n{indent}]"
    lines = (f"{inner}{json.dumps(key)}: {_in_lines(value[key], depth - 1, inner)}" for key in sorted(value))
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


def traces(folder, texts):
    """Return those of the texts that are in a file, an archive or a pickle."""
    contents = [path.read_bytes().replace(b'\\"', b'"') for path in folder.glob("*.json")]
    contents += map(base64.b64decode, json.loads((folder / "pickles.json").read_text())["pickles"].values())
    for path in folder.glob("*.zip"):
        with zipfile.ZipFile(path) as archive:
            contents += map(archive.read, archive.namelist())
    return [text for text in texts if any(text.encode() in content for content in contents)]


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.tools.record", description=__doc__)
    parser.add_argument("release", help="a tag or commit")
    parser.add_argument(
        "--python", type=Path, help="an interpreter that has this release and its extras already"
    )
    parser.add_argument(
        "--unreleased", action="store_true", help="record only the pickles and the newest stored forms"
    )
    options = parser.parse_args()
    target = RECORDED / options.release
    if target.exists():
        parser.error(f"{target} exists: delete it to record the release again")
    with TemporaryDirectory() as name:
        folder = Path(name, "recorded")
        folder.mkdir()
        if options.python:
            python = str(options.python.absolute())
        else:
            python = install_release(options.release, Path(name))
        if options.unreleased:
            record_unreleased(python, folder)
        else:
            record(python, folder)
        if found := traces(folder, [f'"{socket.gethostname()}"', gettempdir() + "/", str(REPOSITORY)]):
            raise SystemExit(f"nothing was recorded, because the samples name this machine: {found}")
        shutil.copytree(folder, target)


if __name__ == "__main__":
    main()
