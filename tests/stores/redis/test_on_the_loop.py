"""Tasks send their requests to a real Redis on their own event loop, and no rule of the pool is lost that way."""

import asyncio
import gc
import os
import socket
import subprocess
import threading
import uuid

import pytest
import redis
import redis.asyncio

from tests.support.checks.section import Section
from tests.support.faults.link import Link
from tests.support.front_ends.loops import loops, until
from tests.support.servers.databases import Redis, Sentinel
from tests.support.servers.zookeeper import free_port
from tests.support.waiting import PATIENCE_S, in_thread, wait_until
from zkcoord import AsyncRedisLock, ConfigError, ConnectionLostError, RedisLock, close_connections
from zkcoord._stores.leases import pipeline, pool
from zkcoord._stores.leases.connections import MAX_CONNECTIONS
from zkcoord._stores.redis.loop_connection import RedisLoopConnection

pytestmark = pytest.mark.system

PASSWORD = "NotARealSecret"


@pytest.fixture(scope="module")
def server(started, tmp_path_factory):
    folder, port = tmp_path_factory.mktemp("tls"), free_port()
    certify = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=other -keyout key -out cert"
    subprocess.run(certify.split(), cwd=folder, check=True, capture_output=True)
    files = "--tls-cert-file", str(folder / "cert"), "--tls-key-file", str(folder / "key")
    found = started(Redis, "--tls-port", str(port), "--tls-auth-clients", "no", *files)
    found.tls_port = port
    return found


@pytest.fixture
def admin(server):
    with server.client() as client:
        yield client
        client.flushall()


@pytest.fixture
def link(server):
    with Link(server.port) as link:
        yield link


@pytest.fixture(params=list(loops()))
def run(request):
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


@pytest.fixture(autouse=True)
def sent(monkeypatch):
    """The names in the questions that event loops have sent. A pause of the machine sends none to the threads."""
    names, send = [], RedisLoopConnection.send
    monkeypatch.setattr(
        RedisLoopConnection,
        "send",
        lambda self, asked, sent: (send(self, asked, sent), names.append(asked.name)),
    )
    monkeypatch.setattr(pipeline, "_STOP_SENDING_AFTER_S", PATIENCE_S)
    return names


@pytest.fixture
def patient(monkeypatch):
    """No request is given up while a test holds it back."""
    monkeypatch.setattr(pool, "_GRACE_PERIOD_S", PATIENCE_S)
    monkeypatch.setattr("zkcoord._stores.leases.acquire.REQUEST_TIMEOUT_S", PATIENCE_S)


class Client:
    """A client that has a pool of its own, with a free connection."""

    def __init__(self, port, kind=redis.Redis, **options):
        self.name = uuid.uuid4().hex
        self.client = kind(host="127.0.0.1", port=port, client_name=self.name, **options)
        self.connect()

    def connect(self):
        self.first = RedisLock("/first", client=self.client, timeout=PATIENCE_S)
        with self.first:
            pass
        self.wait_idle()

    def wait_idle(self):
        wait_until(lambda: not self.first._renewer().pool.is_running)

    def lock(self, path):
        return AsyncRedisLock(path, client=self.client, lease=600, timeout=PATIENCE_S)

    async def cycle(self, path):
        grant = await self.lock(path).acquire()
        assert await grant.release()
        return grant.token

    def connections(self, admin):
        return [one for one in admin.client_list() if one["name"] == self.name]


def held(admin):
    return {key.decode().removeprefix("zkcoord:") for key in admin.keys("zkcoord:/*")}


@pytest.mark.parametrize("kind", [redis.Redis, redis.asyncio.Redis], ids=["threads", "asyncio"])
@pytest.mark.parametrize("protocol", [2, 3])
def test_requests_go_out_on_the_loop_with_the_clients_tls_and_login(server, admin, run, sent, kind, protocol):
    admin.execute_command("ACL", "SETUSER", "app", "on", f">{PASSWORD}", "~*", "&*", "+@all")
    login = {"username": "app", "password": PASSWORD, "protocol": protocol, "decode_responses": True}
    client = Client(server.tls_port, kind, ssl=True, ssl_cert_reqs=None, **login)

    assert run(client.cycle("/a")) < run(client.cycle("/a"))
    assert ["/a"] * 4 == sent
    assert {"app"} == {one["user"] for one in client.connections(admin)}


def test_requests_go_out_on_the_loop_behind_sentinel(server, started, run, sent):
    sentinel = started(Sentinel, f"sentinel monitor main 127.0.0.1 {server.port} 1")
    client = Client(server.port)
    client.client = f"redis+sentinel://127.0.0.1:{sentinel.port}/main"
    client.connect()

    run(client.cycle("/a"))
    assert ["/a"] * 2 == sent


def test_own_class_of_connections_stays_on_threads(server, run, sent):
    class Traced(redis.Connection):
        pass

    client = Client(server.port)
    client.client = redis.ConnectionPool(Traced, host="127.0.0.1", port=server.port)
    client.connect()

    run(client.cycle("/a"))
    assert [] == sent


def test_loop_that_cannot_watch_a_socket_costs_no_connection(server, admin, sent):
    class Loop(asyncio.SelectorEventLoop):
        def add_reader(self, *_):
            raise NotImplementedError

    client = Client(server.port)
    before = {one["id"] for one in client.connections(admin)}
    with asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(client.cycle("/a"))

    assert [] == sent
    assert before <= {one["id"] for one in client.connections(admin)}


def test_each_answer_reaches_its_own_task_although_others_are_cancelled(link, admin, run, sent, patient):
    async def main():
        link.stall(answers=True)
        tasks = {path: asyncio.create_task(client.lock(path).acquire()) for path in paths}
        await until(lambda: len(held(admin)) == len(paths))
        for path in paths[::2]:
            tasks.pop(path).cancel()
        await asyncio.sleep(0)
        link.resume(answers=True)
        for path, task in tasks.items():
            assert int(admin.get(f"zkcoord:token:{path}")) == (await task).token
        await until(lambda: held(admin) == set(tasks))
        assert all([await task.result().release() for task in tasks.values()])

    client, paths = Client(link.port), [f"/{number}" for number in range(20)]
    run(main())
    assert paths == sent[:20]


@pytest.mark.parametrize("turns", range(8))
def test_cycle_that_is_cancelled_after_any_turn_leaves_no_lock(server, admin, run, turns):
    async def use():
        async with client.lock("/a"):
            await asyncio.sleep(0)

    async def main():
        task = asyncio.create_task(use())
        for _ in range(turns):
            admin.ping()  # lets the server answer
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        await client.cycle("/a")

    client = Client(server.port)
    run(main())


def test_take_that_arrives_after_its_cancellation_leaves_no_lock(link, admin, run, sent, patient):
    async def main():
        link.stall(answers=False)
        task = asyncio.create_task(client.lock("/a").acquire())
        await until(lambda: sent)
        task.cancel()
        await asyncio.wait([task])
        link.resume(answers=False)
        await until(lambda: admin.exists("zkcoord:token:/a") and not held(admin))

    client = Client(link.port)
    run(main())


def test_answers_that_come_byte_by_byte_block_nothing(run):
    """The loop itself passes each byte on, so a read that waits for the rest would never end."""

    async def main():
        loop = asyncio.get_running_loop()
        wire = RedisLoopConnection(connection, lambda _, asked: asked)
        assert wire.open(loop, lambda: None)
        for number in range(len(answers)):
            wire.send(Echo(), number)
        wire.flush()
        found = []
        for byte in b"".join(answers):
            far.send(bytes([byte]))
            found += iter(wire.receive, None)
        wire.close()
        return found

    class Echo:
        name, parse_reply = "", staticmethod(lambda answer: answer)

        def packed(self, *_):
            return b"?"

    class Paired(redis.Connection):
        zkcoord_watch = zkcoord_eviction = None

        def _connect(self):
            return near

    answers = [b":12345\r\n", b"*3\r\n:7\r\n$4\r\na\r\nb\r\n$0\r\n\r\n", b":0\r\n"]
    near, far = socket.socketpair()
    with near, far:
        far.send(b"+OK\r\n" * 2)  # for CLIENT SETINFO
        connection = Paired(protocol=2)
        connection.connect()
        assert [(0, 12345), (1, [7, b"a\r\nb", b""]), (2, 0)] == run(main())


def test_scripts_that_the_server_has_forgotten_are_sent_again(server, admin, run, sent):
    async def main():
        admin.script_flush()
        grant = await client.lock("/a").acquire()
        admin.flushall()
        return await grant.release()

    client = Client(server.port)
    assert run(main()) is False
    assert ["/a"] * 2 == sent


def test_steps_on_a_broken_connection_are_repeated(link, admin, run, sent, patient):
    async def main():
        link.stall(answers=True)
        tasks = [asyncio.create_task(client.lock(f"/{number}").acquire()) for number in range(5)]
        await until(lambda: len(held(admin)) == 5)
        tokens = [int(admin.get(f"zkcoord:token:/{number}")) for number in range(5)]
        link.restore()  # closes the connection, and its answers are lost
        grants = await asyncio.gather(*tasks)
        assert tokens == [grant.token for grant in grants]
        assert all([await grant.release() for grant in grants])

    client = Client(link.port)
    run(main())


def test_refusal_is_classified_as_on_a_thread(server, admin, run, sent):
    admin.execute_command("ACL", "SETUSER", "few", "reset", "on", f">{PASSWORD}", "~*", "&*", "+@all")
    client = Client(server.port, username="few", password=PASSWORD)
    admin.execute_command("ACL", "SETUSER", "few", "-evalsha")

    with pytest.raises(ConfigError, match="ACL SETUSER few"):
        run(client.cycle("/a"))
    assert ["/a"] == sent


def test_unresponsive_server_is_an_outage_and_its_connection_is_given_up(link, admin, run, sent):
    client = Client(link.port)
    link.black_hole()

    with pytest.raises(ConnectionLostError, match="no answer in time"):
        run(client.lock("/a").acquire(timeout=0.2))
    assert ["/a"] == sent
    wait_until(lambda: client.first._renewer().pool._pipeline._loan is None)
    link.restore()
    run(client.cycle("/b"))


@pytest.mark.parametrize("new_loop", list(loops()))
def test_loop_that_is_closed_with_a_request_under_way_leaves_nothing(link, admin, new_loop, sent, patient):
    client = Client(link.port)
    new_loop = new_loop or asyncio.new_event_loop
    new_loop().close()  # uvloop's first loop opens a pipe that stays
    gc.collect()
    before, loop = len(os.listdir("/dev/fd")), new_loop()
    link.stall(answers=True)
    task = loop.create_task(client.lock("/a").acquire())
    loop.call_soon(loop.stop)
    loop.run_forever()
    loop.close()
    wait_until(lambda: held(admin))
    link.resume(answers=True)

    wait_until(lambda: not held(admin))
    assert close_connections(PATIENCE_S)
    wait_until(lambda: not client.connections(admin))
    assert not task.done()
    del task
    gc.collect()
    wait_until(lambda: len(os.listdir("/dev/fd")) < before)


def test_blocked_loop_keeps_no_connection_and_holds_back_no_request(server, admin, run, sent):
    async def main():
        tasks = [asyncio.create_task(client.lock(path).acquire()) for path in ("/a", "/b")]
        await asyncio.sleep(0)
        assert ["/a", "/b"] == sent
        assert close_connections(PATIENCE_S)
        assert {"/a", "/b"} == held(admin)
        wait_until(lambda: not client.connections(admin))
        assert all([await (await task).release() for task in tasks])

    client = Client(server.port)
    run(main())


def test_loops_one_after_another_share_one_login(server, admin, sent):
    client = Client(server.port)
    before = client.connections(admin)
    for _ in range(20):
        asyncio.run(client.cycle("/a"))

    assert 40 == len(sent)
    assert [one["id"] for one in before] == [one["id"] for one in client.connections(admin)]


def test_loops_and_threads_exclude_each_other_within_the_limit_of_connections(server, admin, sent):
    async def work(number):
        for _ in range(10):
            await client.cycle(f"/own/{threading.get_ident()}/{number}")
        async with client.lock("/shared") as grant:
            await section.visit_async()
            tokens.append(grant.token)

    async def main():
        await asyncio.gather(*map(work, range(20)))

    client, section, tokens, most = Client(server.port), Section(), [], 0
    calls = [in_thread(lambda: asyncio.run(main())) for _ in range(8)]
    while not all(call.done() for call in calls):
        most = max(most, len(client.connections(admin)))
        with RedisLock("/shared", client=client.client, timeout=PATIENCE_S) as grant:
            section.visit()
            tokens.append(grant.token)
    for call in calls:
        call.result()

    assert sent
    section.check()
    assert sorted(tokens) == tokens
    assert most <= MAX_CONNECTIONS + 2


def test_forked_child_leaves_the_parents_answer_alone(server, run_script):
    printed = run_script(
        """
import asyncio, multiprocessing, os, warnings, zkcoord
warnings.simplefilter("ignore", DeprecationWarning)

async def cycle(path):
    grant = await zkcoord.AsyncRedisLock(path, client=os.environ["STORE"], timeout=30).acquire()
    return await grant.release()

def in_child():
    print([asyncio.run(cycle("/child")) for _ in range(2)], flush=True)

async def main():
    await cycle("/parent")
    task = asyncio.create_task(cycle("/parent"))
    await asyncio.sleep(0)
    child = multiprocessing.get_context("fork").Process(target=in_child)
    child.start()
    child.join()
    print(await task)

asyncio.run(main())
""",
        STORE=f"redis://127.0.0.1:{server.port}",
    )

    assert ["[True, True]", "True"] == str(printed).splitlines()
