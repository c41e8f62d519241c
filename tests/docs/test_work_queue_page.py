"""The workers of the guide to work queues can be deployed, and its advice holds."""

import re
import signal
import sqlite3
import sys
from contextlib import closing
from contextvars import ContextVar
from itertools import count

import pytest
from kazoo.protocol.serialization import Transaction

from tests.support.checks.manual import DOCS, REPOSITORY, prose
from tests.support.subprocesses import programs
from tests.support.subprocesses.doc_pages import read_blocks
from tests.support.subprocesses.terminals import terminal as terminal
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord.recipes import WorkQueue

PAGE, SHARE_WORK = DOCS / "howto/work-queue.md", REPOSITORY / "recipes/share_work.py"


def block_with(text):
    (code,) = [block.code for block in read_blocks(PAGE) if text in block.code]
    return code


@pytest.fixture
def queue(coordinator, root):
    with WorkQueue(f"{root}/examples/mail", client=coordinator, max_attempts=1) as queue:
        yield queue


# --- workers

WORKERS = {"threads": SHARE_WORK.read_text("utf-8"), "asyncio": block_with("AsyncWorkQueue(")}


@pytest.mark.system
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM], ids=["Ctrl-C", "TERM"])
@pytest.mark.parametrize("program", WORKERS.values(), ids=WORKERS)
def test_stopped_worker_finishes_its_items_and_the_others_do_the_rest(terminal, queue, program, signum):
    # A used attempt shows as a dead letter. `item.attempt` cannot tell: it also counts a claim that `stop` hands back.
    with_one_attempt = program.replace('"/examples/mail"', '"/examples/mail", max_attempts=1')
    assert with_one_attempt != program
    workers, numbers = [terminal("-c", with_one_attempt) for _ in range(3)], count()

    def keep_a_backlog_until_all_work():
        if queue.size() < 10:
            queue.put(b"%d" % next(numbers))
        return all(one.shows("sending .*") for one in workers)

    wait_until(keep_a_backlog_until_all_work)

    assert 0 == workers[0].stop(signum)

    assert 0 == terminal(SHARE_WORK, str(next(numbers)), str(next(numbers))).finish()
    wait_until(lambda: 0 == queue.size())
    assert [0, 0] == [one.stop(signum) for one in workers[1:]]
    assert [] == queue.dead()
    all_mail = list(range(next(numbers)))
    for line in (r"sending (\d+), .*", r"sent (\d+)"):
        assert all_mail == sorted(int(mail) for one in workers for mail in one.shows(line))


@pytest.mark.system
def test_item_of_a_killed_worker_gets_a_second_attempt(terminal, queue):
    slow = terminal("-c", SHARE_WORK.read_text("utf-8").replace("sleep(1)", "sleep(600)"))
    queue.put(b"welcome")
    slow.wait_for("sending welcome, attempt 1")
    other = terminal(SHARE_WORK)

    slow.stop(signal.SIGKILL)

    other.wait_for("sending welcome, attempt 2")


@pytest.mark.system
@pytest.mark.servers("embedded")
def test_worker_with_child_processes_finishes_its_items_and_stops(terminal, coordinator, root, tmp_path):
    # Whether an inherited handler hangs a pool is a race, so the children also show theirs.
    program = """
import multiprocessing, signal
from zkcoord.recipes import WorkQueue

def count_letters(item):
    with multiprocessing.Pool(2) as pool:
        print(repr(pool.apply(signal.getsignal, [signal.SIGTERM])))
        print(sum(pool.map(len, item.data.split())), "letters", flush=True)

if __name__ == "__main__":
    with WorkQueue("/examples/texts") as queue:
        signal.signal(signal.SIGTERM, lambda *_: queue.stop())
        queue.run(count_letters)
"""
    (tmp_path / "worker.py").write_text(program)
    with WorkQueue(f"{root}/examples/texts", client=coordinator) as texts:
        texts.put_many([b"two words"] * 3)
        worker = terminal("worker.py")
        wait_until(lambda: 3 == len(worker.shows("8 letters")))

        assert (0, 0) == (worker.stop(), texts.size())
    assert 3 == len(worker.shows(".*SIG_DFL.*"))


@pytest.mark.parametrize(("workers", "dead"), [(2, [b"deadly", b"healthy"]), (1, [b"deadly"])])
@pytest.mark.timing
@pytest.mark.system
@pytest.mark.servers("embedded")
def test_item_that_kills_its_process_costs_its_neighbours_an_attempt(terminal, queue, workers, dead):
    program = f"""
import os, threading
from zkcoord import Coordinator
from zkcoord.recipes import WorkQueue

all_work = threading.Barrier({workers}, action=lambda: os._exit(9))
queue = WorkQueue("/examples/mail", client=Coordinator(session_timeout=4))
queue.run(lambda item: all_work.wait(), workers={workers})
"""
    queue.put_many([b"deadly", b"healthy"])
    assert 9 == terminal("-c", program).finish()

    running = in_thread(queue.run, lambda item: None)
    wait_until(lambda: 0 == queue.size())
    queue.stop()
    running.result(PATIENCE_S)

    assert dead == sorted(letter.data for letter in queue.dead())


def test_items_of_one_thread_share_context_variables(queue):
    tenant, found = ContextVar("tenant", default=None), []

    def work(item):
        found.append(tenant.get())
        tenant.set(item.data)
        if item.data == b"last":
            queue.stop()

    queue.put_many([b"first", b"last"])
    queue.run(work)

    assert [None, b"first"] == found


def test_closing_frees_the_item_of_a_thread_of_ones_own(queue, make_coordinator):
    queue.put(b"welcome")
    unfinished = in_thread(queue.claim).result(PATIENCE_S)

    queue.close()

    with WorkQueue(queue.path, client=make_coordinator()) as other, other.claim(timeout=PATIENCE_S) as item:
        assert unfinished.id == item.id


# --- duplicates


@pytest.fixture
def bill(tmp_path, monkeypatch):
    """``bill(item)`` calls the page's function, and returns the number of invoices."""
    monkeypatch.chdir(tmp_path)
    exec(block_with("def bill("), billing := {})
    with closing(sqlite3.connect("billing.db")) as db:
        db.executescript(billing["SCHEMA"])

        def bill(item):
            billing["bill"](item)
            return len(db.execute("SELECT * FROM invoice").fetchall())

        yield bill


def test_id_detects_an_item_that_put_added_twice(queue, bill, make_coordinator, proxy):
    with WorkQueue(queue.path, client=make_coordinator(proxy.hosts)) as producer:
        producer.put(b"ada")
        with queue.claim(timeout=PATIENCE_S) as item:
            assert 1 == bill(item)

        with proxy.hold_reply(Transaction.type) as reply:
            putting = in_thread(lambda: producer.put(b"ada", timeout=PATIENCE_S))
            assert reply.wait()
            with queue.claim(timeout=PATIENCE_S) as item:
                assert 2 == bill(item)  # another call of `put` has another id
            reply.cut()

        with queue.claim(timeout=PATIENCE_S) as copy:
            assert (putting.result(PATIENCE_S), False, 2) == (copy.id, copy.redelivered, bill(copy))


def test_id_detects_a_revived_item(queue, bill):
    queue.put(b"ada")
    with queue.claim(timeout=PATIENCE_S) as item:
        bill(item)
        item.nack()

    assert queue.revive(item.id)

    with queue.claim(timeout=PATIENCE_S) as revived:
        assert (False, 1) == (revived.redelivered, bill(revived))


@pytest.mark.system
@pytest.mark.parametrize(("key", "result"), [("PRIMARY KEY", "1 passed"), ("", "1 failed")])
def test_test_of_the_page_passes_only_for_an_idempotent_worker(terminal, tmp_path, key, result):
    (tmp_path / "billing.py").write_text(block_with("def bill(").replace("PRIMARY KEY", key))
    (tmp_path / "test_billing.py").write_text(block_with("def test_"))

    tests = terminal("-m", "pytest", "-q", "test_billing.py")

    tests.finish()
    assert tests.shows(f"{result} in .*")


# --- operations


@pytest.mark.system
def test_dead_letter_is_found_in_the_log_listed_and_revived(queue, hosts, root, caplog):
    def fail(item):
        queue.stop()
        raise OSError("no mail server")

    def command(line):
        env = {**programs.environment(), "ZKCOORD_HOSTS": hosts + root}
        done = programs.run([sys.executable, "-m", *line.split()[1:]], env=env)
        assert 0 == done.returncode, done.stderr
        return done.stdout

    item_id = queue.put(b"welcome")
    queue.run(fail)
    listing, reviving = block_with("zkcoord dead").splitlines()

    assert re.search(f"queue.item_failed.*{item_id}", caplog.text)
    assert item_id in command(listing)
    command(f"{reviving} --yes")
    assert (1, []) == (queue.size(), queue.dead())


def test_page_names_the_bundled_alerts():
    alerts = (DOCS / "howto/prometheus/alerts.yaml").read_text("utf-8")

    assert set(re.findall(r"alert: (Queue\w+)", alerts)) == set(re.findall(r"`(Queue\w+)`", prose(PAGE)))
