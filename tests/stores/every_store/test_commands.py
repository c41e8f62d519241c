"""Commands with a URL as their hosts."""

import json
import signal
import subprocess
import time
from contextlib import suppress
from urllib.request import ProxyHandler, build_opener

import psycopg
import pytest
import redis

from tests.support.servers.databases import Postgres, Redis
from tests.support.servers.stores import IS_FULL
from tests.support.subprocesses import cli
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import ConfigError, GrantLostError, configure
from zkcoord._runtime.urls import without_password
from zkcoord._stores import sql
from zkcoord._stores.leases.server import LeaseServer
from zkcoord.recipes import LeaderElection, RunOnce, SlotName
from zkcoord.recipes._jobs.jobs import Job


def objects(result):
    code, out, err = result
    assert code == 0, err
    return json.loads(out)


@pytest.mark.timing
def test_slot_of_a_killed_runner_is_taken_over(anywhere, path, spawn, zkcoord, tmp_path):
    log = tmp_path / "log"
    script = f"echo $ZKCOORD_ATTEMPT >> {log}; [ $ZKCOORD_ATTEMPT = 2 ] || exec sleep 100"
    command = "run", "--slot-name", "a", "--shell", path, script
    first = spawn(anywhere, "--session-timeout", "2", *command)
    wait_until(log.exists)
    first.kill()

    assert 0 == cli.finish(spawn(anywhere, *command))[0]
    assert "1\n2\n" == log.read_text()
    assert ["done", "died"] == [run["state"] for run in objects(zkcoord("jobs", path, "--json"))[0]["runs"]]


def test_command_leads_after_a_program(anywhere, path, spawn):
    election = LeaderElection(path)
    with election.lead() as term:
        process = spawn(anywhere, "elect", path, "printenv", "ZKCOORD_LOCK_TOKEN")
        wait_until(lambda: len(election.candidates()) == 2)

    assert int(cli.finish(process)[1]) > term.token


@pytest.mark.parametrize("name", ["/a", "/größe {[*]}%_\\" + "x" * 250], ids=["plain", "odd"])
def test_operator_sees_changes_and_forgets_a_job(anywhere, path, zkcoord, name):
    path += name

    def look(grant):
        assert [(path, "running")] == [
            (one["path"], one["state"]) for one in objects(zkcoord("jobs", path, "--json"))
        ]
        assert [f"{path}/lock"] == [one["path"] for one in objects(zkcoord("locks", path, "--json"))]
        assert [] == objects(zkcoord("locks", path, "--waiting", "--json"))
        assert [grant.token] == [one["token"] for one in objects(zkcoord("holders", path, "--json"))]
        assert 1 == in_thread(zkcoord, "forget", "-y", path).result(PATIENCE_S)[0]

    RunOnce(f"{path}2").run(id, slot="day")
    assert RunOnce(path).run(look, slot="day").ran
    assert 0 == zkcoord("reschedule", "--slot", "5m", path)[0]
    assert "5m" == objects(zkcoord("jobs", path, "--json"))[0]["every"]
    assert 0 == zkcoord("forget", "-y", path)[0]
    assert {f"{path}2"} == {path, f"{path}2"} & {one["path"] for one in objects(zkcoord("jobs", "--json"))}
    assert RunOnce(path).run(id, slot="day").ran


def test_broken_holder_cannot_write_and_nobody_follows_before_its_lease_ends(url, path, zkcoord):
    configure(session_timeout=600)
    election = LeaderElection(path)
    with pytest.raises(GrantLostError), election.lead() as term:  # noqa: PT012
        term.proclaim("before")
        assert 1 == zkcoord("break", path, "--token", "1", "-y")[0]
        assert "add --yes" in zkcoord("break", path, "--token", str(term.token))[2]
        assert 0 == zkcoord("break", path, "--token", str(term.token), "-y")[0]
        term.proclaim("after")

    assert "before" == election.leader().value
    assert election.leader().member.lost_since
    with pytest.raises(TimeoutError), election.lead(timeout=0):
        pass


def test_break_that_why_advises_spares_a_successor_and_is_advised_once(url, path, zkcoord):
    def why():
        text = " ".join(zkcoord("why", path, "-o", "table")[1].split())
        return text, text.rpartition(": zkcoord ")[2].split()

    configure(session_timeout=600)
    election = LeaderElection(path)
    with election.lead():
        advice, outdated = why()
    with suppress(GrantLostError), election.lead():
        codes = [zkcoord(*hint, "--yes")[0] for hint in (outdated, why()[1])]
        text, hint = why()

    assert [1, 0] == codes
    assert "break its lock if the holder has no open transaction" in advice
    assert f"It has lost {path}, and its lease ends in " in text
    assert ["holders", path] == hint


@pytest.mark.timing
def test_paused_leader_is_replaced_and_stands_again(hosts_of, path, spawn):
    url, script = hosts_of("redis"), "echo $ZKCOORD_LOCK_TOKEN; exec sleep 100"
    process = spawn(url, "--session-timeout", "2", "elect", "--shell", path, script)
    first = int(process.stdout.readline())
    process.send_signal(signal.SIGSTOP)
    with LeaderElection(path, client=url).lead(timeout=PATIENCE_S) as term:
        process.send_signal(signal.SIGCONT)

    assert first < term.token < int(process.stdout.readline())


def test_exporter_serves_jobs(hosts_of, path, spawn):
    RunOnce(path, client=hosts_of("redis")).run(id, slot=SlotName("a"))
    address = spawn(hosts_of("redis"), "exporter", "--port", "0").stdout.readline().split()[-1]

    with build_opener(ProxyHandler({})).open(address, timeout=PATIENCE_S) as answer:
        text = answer.read().decode()

    assert f'zkcoord_job_state{{path="{path}",state="done"}} 1.0' in text
    assert "zkcoord_up 1.0" in text
    assert "zkcoord_breaks" not in text


def test_only_the_next_in_line_keeps_connections(hosts_of, path):
    url = hosts_of("postgres")
    lock, waiters = Job(path, url).lock(), []
    with lock, psycopg.connect(url, autocommit=True) as connection:
        for number in range(4):
            other = Job(
                path, LeaseServer(sql.DRIVER, f"{url}?application_name=w{number}", has_one_lock=True)
            ).lock()
            waiters.append(in_thread(lambda other=other: other.acquire().release()))
            wait_until(lambda: len(lock.queue()) == 1 + len(waiters))
        names = "SELECT DISTINCT application_name FROM pg_stat_activity WHERE application_name LIKE 'w_'"
        wait_until(lambda: [("w0",)] == connection.execute(names).fetchall())

    assert all(one.result(PATIENCE_S) for one in waiters)


def test_user_who_may_not_create_the_tables_gets_all_statements_at_once(hosts_of, path):
    url = hosts_of("postgres")
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute("CREATE ROLE few LOGIN; CREATE SCHEMA few")
        job = RunOnce(path, client=url.replace("postgres@", "few@") + "?schema=few")
        with pytest.raises(ConfigError, match="ask the administrator") as caught:
            job.run(id)
        admin.execute(str(caught.value).partition("to run: ")[2])

    assert job.run(id, slot="day").ran


def test_password_reaches_no_command_and_no_message(hosts_of, path, spawn, zkcoord):
    with redis.from_url(hosts_of("redis")) as admin:
        admin.execute_command(*"ACL SETUSER app on >s3cret ~zkcoord:* +@all -@dangerous".split())
    url = hosts_of("redis").replace("//", "//app:s3cret@")

    code, out, err = cli.finish(spawn(url, "run", path, "env"))
    assert (0, False) == (code, "s3cret" in out + err)
    assert f"ZKCOORD_HOSTS={url.replace(':s3cret', '')}\n" in out
    assert 0 == zkcoord("--hosts", url, "jobs")[0]
    code, out, err = zkcoord("--hosts", url.replace("s3cret", "s3cret2"), "jobs")
    assert (64, False) == (code, "s3cret" in out + err)


@pytest.mark.timing
@pytest.mark.parametrize("login", [":s3cret", "s3cret"])
def test_server_that_is_down_is_named_without_its_password(zkcoord, tmp_path, login):
    code, _, err = zkcoord("--hosts", f"unix://{login}@{tmp_path}/socket", "--timeout", "0.2", "jobs")

    assert (69, True, False) == (code, f"{tmp_path}/socket" in err, "s3cret" in err)


def test_mistyped_file_is_not_created(zkcoord, tmp_path):
    assert 64 == zkcoord("--hosts", f"sqlite:///{tmp_path}/jobs.db", "jobs")[0]
    assert [] == list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("given", "left"),
    [
        ("redis://:pw@h:1/2", "redis://h:1/2"),
        ("redis://[::1]:1/2?password=p@w&db=1", "redis://[::1]:1/2?db=1"),
        ("rediss://h?ssl_password=a&password=b", "rediss://h"),
        ('"redis://h?password=b"\r', "redis://h"),
        ("postgres://u:p@:w@h:1/d?sslpassword=x", "postgres://u@h:1/d"),
        ("postgres://u:p/w?x@h/d", "postgres://u@h/d"),
        ("postgres://u@cloud:p/w@h/d", "postgres://u@cloud@h/d"),
        ("postgres://u:p&pwd=w@h/d", "postgres://u@h/d"),
        ("jdbc:mysql://h:1/d?user=a@b&PASSWORD=x", "jdbc:mysql://h:1/d?user=a@b"),
        ("sqlite:///C:/a@b.db", "sqlite:///C:/a@b.db"),
    ],
)
def test_password_is_taken_out(given, left):
    assert left == without_password(given)


@pytest.mark.parametrize(
    "command",
    "revoke /a,history,tree,sessions,demo,lock-hold /a,jobs --tls,"
    "run --note-output /a true,elect --dialect kazoo /a true".split(","),
)
def test_all_else_needs_zookeeper(hosts_of, zkcoord, command):
    code, out, err = zkcoord("--hosts", hosts_of("redis").replace("//", "//:s3cret@"), *command.split())

    assert (64, True, False) == (code, "needs ZooKeeper" in err, "s3cret" in out + err)


if IS_FULL:

    def test_outage_of_30_seconds_ends_no_job(started, spawn, zkcoord, tmp_path):
        frozen, *crashed = started(Redis), started(Redis), started(Postgres)
        urls = [f"redis://127.0.0.1:{one.port}" for one in (frozen, crashed[0])]
        urls.append(f"postgres://postgres@127.0.0.1:{crashed[1].port}/postgres")
        jobs = [
            spawn(
                url,
                "run",
                "--slot-name",
                "a",
                "--shell",
                name,
                f"touch {tmp_path}/$$; read line",
                stdin=subprocess.PIPE,
            )
            for url in urls
            for name in ("/ends-meanwhile", "/goes-on")
        ]
        wait_until(lambda: len(list(tmp_path.iterdir())) == len(jobs))
        time.sleep(4)  # until just before a renewal
        frozen.signal(signal.SIGSTOP)
        for one in crashed:
            one.kill()
        for job in jobs[::2]:
            print(file=job.stdin, flush=True)
        time.sleep(30)
        frozen.signal(signal.SIGCONT)
        for one in crashed:
            one.start()
        time.sleep(30)  # past the lease from before the outage

        assert {0} == {cli.finish(job, "\n")[0] for job in jobs}
        for url in urls:
            found = objects(zkcoord("--hosts", url, "jobs", "--json"))
            assert [("done", 1)] * 2 == [
                (run["state"], run["attempt"]) for job in found for run in job["runs"]
            ]
