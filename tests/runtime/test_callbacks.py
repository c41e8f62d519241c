"""Users' callbacks run on threads of ours; none can stop the others."""

import threading
import time

import pytest

from tests.support.waiting import wait_until
from zkcoord._runtime.callbacks import CallbackExecutor, RecordWriter, wait_logged, write_later

WAIT_S = 10


@pytest.fixture
def callbacks():
    callbacks = CallbackExecutor("test")
    yield callbacks
    callbacks.close()
    for thread in threading.enumerate():
        if thread.name.startswith("test-callback"):
            thread.join(5.0)


def test_no_thread_is_started_before_it_is_needed():
    idle = CallbackExecutor("idle")

    assert [] == [t.name for t in threading.enumerate() if t.name.startswith("idle-callback")]
    idle.close()


def test_a_callback_runs_on_a_daemon_thread_with_our_name(callbacks):
    seen, done = [], threading.Event()
    callbacks.run(lambda: (seen.append(threading.current_thread()), done.set()))

    assert done.wait(WAIT_S)
    assert (True, True) == (seen[0].name.startswith("test-callback-"), seen[0].daemon)


def test_those_that_block_do_not_hold_up_the_others(callbacks):
    release, done = threading.Event(), threading.Event()
    for _ in range(10):
        callbacks.run(lambda: release.wait(WAIT_S))
    callbacks.run(done.set)

    assert done.wait(WAIT_S)
    release.set()


@pytest.mark.parametrize("error", [ZeroDivisionError, SystemExit])
def test_a_logging_handler_that_raises_does_not_end_the_only_thread(monkeypatch, error):
    def fail(*_, **__):
        raise error

    monkeypatch.setattr("zkcoord._runtime.callbacks.log.exception", fail)
    one, done = CallbackExecutor("one", 1), threading.Event()
    one.run(fail)
    one.run(done.set)

    assert done.wait(WAIT_S)
    one.close()


def test_a_thread_with_nothing_to_do_ends_and_later_callbacks_run_on_another(callbacks, monkeypatch):
    monkeypatch.setattr("zkcoord._runtime.callbacks._IDLE_S", 0.01)
    threads, done = [], threading.Event()
    callbacks.run(lambda: threads.append(threading.current_thread()))
    while not threads:
        time.sleep(0.001)
    threads[0].join(WAIT_S)
    callbacks.run(done.set)

    assert done.wait(WAIT_S)


def test_what_one_raises_is_logged_and_goes_no_further(callbacks, caplog):
    def fail():
        raise ValueError("user's fault")

    done = threading.Event()
    for _ in range(3):
        callbacks.run(fail)
    callbacks.run(done.set)

    assert done.wait(WAIT_S)
    wait_until(lambda: "callback.failed" in caplog.text)  # each runs on a thread of its own
    assert "user's fault" in caplog.text


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, GeneratorExit])
def test_one_that_means_to_end_the_process_ends_no_thread(callbacks, caplog, error):
    def fail():
        raise error

    done = threading.Event()
    for _ in range(3):
        callbacks.run(fail)
    callbacks.run(done.set)

    assert done.wait(WAIT_S)
    wait_until(lambda: error.__name__ in caplog.text)  # each runs on a thread of its own


def test_a_callback_waits_while_the_system_has_no_thread_left(callbacks, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    done = threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError):
            callbacks.run(done.set)
    assert callbacks.is_busy
    assert callbacks.start_thread_if_needed()

    assert done.wait(WAIT_S)


def test_thread_whose_start_ctrl_c_has_interrupted_ends_too(monkeypatch):
    """It was not counted. After the close, it looked for work again and again without a pause."""
    monkeypatch.setattr("zkcoord._runtime.callbacks._IDLE_S", 0.0)
    callbacks, threads, start = CallbackExecutor("interrupted"), [], threading.Thread.start

    def interrupted(thread):
        start(thread)
        threads.append(thread)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", interrupted)
        with pytest.raises(KeyboardInterrupt):
            callbacks.run(lambda: None)
    callbacks.close()
    threads[0].join(WAIT_S)

    assert not threads[0].is_alive()
    assert callbacks.run(lambda: None)


def test_a_finalizer_on_a_thread_that_is_starting_may_run_a_callback(callbacks, monkeypatch):
    """`start` waits for the new thread. Under the executor's lock, the two waited for each other."""
    set_ident, called, finalizers = threading.Thread._set_ident, threading.Event(), [True]
    starter = threading.Thread(target=lambda: go.wait(WAIT_S) and callbacks.run(lambda: None), daemon=True)
    go = threading.Event()
    starter.start()

    def collect_first(thread):
        set_ident(thread)
        if thread.name.startswith("test-callback") and finalizers and finalizers.pop():
            callbacks.run(called.set)

    monkeypatch.setattr(threading.Thread, "_set_ident", collect_first)
    go.set()

    assert called.wait(WAIT_S)
    starter.join(WAIT_S)
    # The fixture cannot join a thread that is still starting.
    wait_until(
        lambda: all(thread.is_alive() for thread in threading.enumerate() if "test-callback" in thread.name)
    )


def test_close_lets_run_what_was_asked_for_and_ends_the_threads(monkeypatch):
    monkeypatch.setattr("zkcoord._runtime.callbacks._IDLE_S", threading.TIMEOUT_MAX / 2)
    callbacks = CallbackExecutor("closing")
    done = []
    for n in range(10):
        callbacks.run(lambda n=n: done.append(n))
    threads = [t for t in threading.enumerate() if t.name.startswith("closing-callback")]
    callbacks.close()
    callbacks.close()
    for thread in threads:
        thread.join(WAIT_S)

    assert list(range(10)) == sorted(done)
    assert not any(thread.is_alive() for thread in threads)


def test_callbacks_after_close_run_on_a_thread_that_ends_at_once(monkeypatch):
    """Otherwise `on_lost` would not tell of a grant that is lost because its coordinator was closed just before."""
    monkeypatch.setattr("zkcoord._runtime.callbacks._IDLE_S", threading.TIMEOUT_MAX / 2)
    callbacks, threads = CallbackExecutor("closed"), []
    callbacks.close()
    assert callbacks.run(lambda: threads.append(threading.current_thread()))
    wait_until(lambda: threads)
    threads[0].join(WAIT_S)

    assert not threads[0].is_alive()


@pytest.fixture
def records(monkeypatch):
    """The executor for log records, new for this test."""
    records = RecordWriter("records")
    monkeypatch.setattr("zkcoord._runtime.callbacks._records", records)
    yield records
    records.close()


def test_a_close_goes_on_while_the_system_has_no_thread_left_for_records(records, monkeypatch):
    """The coordinator was closed only in part."""

    def refuse(thread):
        raise RuntimeError("can't start new thread")

    written = []
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        write_later(lambda: written.append(1))
        wait_logged(0.0)
    wait_logged(WAIT_S)

    assert [1] == written


def test_a_logging_handler_that_blocks_does_not_fill_the_memory(records, monkeypatch):
    """For example, the output of `zkcoord serve` may be piped into a program that is stopped."""
    monkeypatch.setattr("zkcoord._runtime.callbacks._MAX_RECORDS", 3)
    is_over, written = threading.Event(), []
    write_later(lambda: is_over.wait(WAIT_S))
    for number in range(5):
        write_later(lambda number=number: written.append(number))
    is_over.set()
    wait_logged(WAIT_S)
    write_later(lambda: written.append("later"))
    wait_logged(WAIT_S)

    assert [0, 1, "later"] == written
