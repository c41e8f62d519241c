"""`locked` without a server: what it checks when decorating, the signature it keeps, which lock a call makes."""

import functools
import inspect
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, get_type_hints

import pytest

from zkcoord import (
    AcquireTimeoutError,
    AsyncZkLock,
    ConfigError,
    ConnectionLostError,
    Grant,
    GrantLostError,
    ZkCoordError,
    ZkLock,
    ZkReadWriteLock,
    ZkSemaphore,
    locked,
)
from zkcoord.recipes import once


class RecordedLock(ZkLock):
    """A lock that is granted, or not, without any server."""

    made: list[RecordedLock]
    refusal: ZkCoordError | None = None

    def __init__(self, path: str, **options: Any) -> None:
        super().__init__(path, **options)
        self.is_held = False
        self.made.append(self)

    def __enter__(self) -> Grant:
        if self.refusal is not None:
            raise self.refusal
        self.is_held = True
        return f"grant of {self.path}"  # type: ignore[return-value]  # whoever gets it only prints it

    def __exit__(self, *error: object) -> None:
        self.is_held = False


@pytest.fixture
def lock() -> type[RecordedLock]:
    """A class of the test's own; the lock that is made for the check when decorating is not recorded as used."""

    class Recorded(RecordedLock):
        made = []  # noqa: RUF012  # one list for each test

    return Recorded


BUSY = AcquireTimeoutError("/locks/a", 0.1, 1, "somebody")
NO_SERVER = ConnectionLostError("no answer")


# --- the lock of a call


def test_arguments_name_the_lock_however_they_are_given(lock: type[RecordedLock]) -> None:
    @locked("/locks/{region}/{order_id}", lock=lock)
    def ship(order_id: int, region: str = "eu") -> tuple[int, str]:
        assert lock.made[-1].is_held
        return order_id, region

    assert [(1, "eu"), (2, "us"), (3, "us")] == [ship(1), ship(2, "us"), ship(region="us", order_id=3)]
    assert ["/locks/eu/1", "/locks/us/2", "/locks/us/3"] == [made.path for made in lock.made[1:]]
    assert not any(made.is_held for made in lock.made)


def test_method_static_and_class_method_in_either_order(lock: type[RecordedLock]) -> None:
    class Shop:
        def __init__(self, name: str) -> None:
            self.name = name

        @locked("/locks/{self.name}/{order}", lock=lock)
        def ship(self, order: int) -> str:
            return f"{self.name} {order}"

        @staticmethod
        @locked("/locks/{order}", lock=lock)
        def inner_static(order: int) -> int:
            return order

        @locked("/locks/{order}", lock=lock)
        @staticmethod
        def outer_static(order: int) -> int:
            return order

        @classmethod
        @locked("/locks/{cls.__name__}", lock=lock)
        def inner_class(cls) -> type:
            return cls

        @locked("/locks/{cls.__name__}", lock=lock)  # type: ignore[arg-type]
        @classmethod
        def outer_class(cls) -> type:
            return cls

    lock.made.clear()  # those of the checks
    shop = Shop("main")
    assert ("main 1", 2, 3, 4, Shop, Shop) == (
        shop.ship(1),
        Shop.inner_static(2),
        Shop.outer_static(3),
        shop.outer_static(4),
        Shop.inner_class(),
        shop.outer_class(),
    )
    assert ["/locks/main/1", "/locks/2", "/locks/3", "/locks/4", "/locks/Shop", "/locks/Shop"] == [
        made.path for made in lock.made
    ]


def test_callable_key_gets_the_arguments(lock: type[RecordedLock]) -> None:
    @locked(lambda first, *, second: f"/locks/{first + second}", lock=lock)
    def add(first: int, *, second: int) -> int:
        return first + second

    assert 3 == add(1, second=2)
    assert "/locks/3" == lock.made[-1].path


def test_callable_key_that_returns_no_path_is_refused(lock: type[RecordedLock]) -> None:
    @locked(lambda: None, lock=lock)  # type: ignore[arg-type, return-value]
    def run() -> None:
        raise AssertionError("not under the lock")

    with pytest.raises(ConfigError, match="path must be str, not NoneType"):
        run()


@pytest.mark.timing
def test_options_and_a_label_reach_the_lock(lock: type[RecordedLock]) -> None:
    @locked("/locks/a", lock=lock, timeout=0.25, max_hold=0.5, owner="job", dialect="kazoo")
    def run() -> None: ...

    @locked("/locks/a", lock=lock, label="mine")
    def other() -> None: ...

    run()
    other()
    spec, other_spec = lock.made[-2]._spec, lock.made[-1]._spec
    assert (0.25, 0.5, "job", "kazoo") == (spec.timeout_s, spec.max_hold_s, spec.owner, spec.rule.dialect)
    assert f"{__name__}.test_options_and_a_label_reach_the_lock.<locals>.run" == spec.label
    assert "mine" == other_spec.label


# --- what stays as it was


def test_signature_name_and_docs_stay(lock: type[RecordedLock]) -> None:
    def ship(order_id: int, *, region: str = "eu") -> str:
        """Ship it."""
        return f"{order_id} {region}"

    decorated = locked("/locks/{order_id}", lock=lock)(ship)

    assert inspect.signature(ship) == inspect.signature(decorated)
    assert ("ship", "Ship it.", ship) == (
        decorated.__name__,
        decorated.__doc__,
        inspect.unwrap(decorated),
    )
    assert not inspect.isgeneratorfunction(decorated)


@pytest.mark.timing
@pytest.mark.parametrize(
    "error",
    [ValueError("own"), BUSY, GrantLostError("/locks/b", 1, "expired"), KeyboardInterrupt()],
    ids=lambda error: type(error).__name__,
)
@pytest.mark.parametrize("on_busy", ["raise", "skip"])
def test_own_error_propagates_as_it_is(lock: type[RecordedLock], error: BaseException, on_busy: Any) -> None:
    @locked("/locks/a", lock=lock, timeout=1, on_busy=on_busy)
    def run() -> None:
        raise error

    with pytest.raises(type(error)) as caught:
        run()
    assert error is caught.value
    assert not lock.made[-1].is_held


def test_wrong_arguments_are_a_type_error_that_names_the_function(lock: type[RecordedLock]) -> None:
    @locked("/locks/{order_id}", lock=lock)
    def ship(order_id: int) -> None: ...

    with pytest.raises(TypeError, match=r"ship\(\) missing a required argument: 'order_id'"):
        ship()  # type: ignore[call-arg]
    assert 1 == len(lock.made)


# --- busy


def test_busy_call_is_skipped_if_asked_for(lock: type[RecordedLock]) -> None:
    @locked("/locks/a", lock=lock, timeout=0, on_busy="skip")
    def run() -> str:
        raise AssertionError("the body ran without the lock")

    lock.refusal = BUSY
    assert None is run()


def test_busy_call_raises_by_default(lock: type[RecordedLock]) -> None:
    @locked("/locks/a", lock=lock)
    def run() -> None:
        raise AssertionError("the body ran without the lock")

    lock.refusal = BUSY
    with pytest.raises(AcquireTimeoutError) as caught:
        run()
    assert BUSY is caught.value


@pytest.mark.timing
def test_silent_server_is_not_busy(lock: type[RecordedLock]) -> None:
    @locked("/locks/a", lock=lock, timeout=1, on_busy="skip")
    def run() -> None: ...

    lock.refusal = NO_SERVER
    with pytest.raises(ConnectionLostError) as caught:
        run()
    assert NO_SERVER is caught.value


# --- the grant


def test_body_gets_the_grant_and_callers_do_not_see_it(lock: type[RecordedLock]) -> None:
    @locked("/locks/{order_id}", lock=lock, grant="grant")
    def ship(order_id: int, *, grant: Grant, **more: object) -> tuple[object, object]:
        return grant, more

    assert ("grant of /locks/1", {"x": 2}) == ship(1, x=2)
    assert ["order_id", "more"] == list(inspect.signature(ship).parameters)
    assert {"order_id", "more", "return"} == set(get_type_hints(ship))
    assert "grant" in inspect.signature(ship.__wrapped__).parameters  # type: ignore[attr-defined]
    with pytest.raises(TypeError, match="grant is passed by @locked"):
        ship(1, grant="mine")


@pytest.mark.parametrize("grant", [None, "grant"])
def test_types_that_only_checkers_know_do_no_harm(lock: type[RecordedLock], grant: Any) -> None:
    source = "def ship(order_id: int, order: Order, *, grant: Grant = None) -> Invoice: return order"
    values: dict[str, Any] = {}
    exec(compile(source, "", "exec", dont_inherit=True), values)
    ship = locked("/locks/{order_id}", lock=lock, grant=grant)(values["ship"])
    assert "tea" == ship(1, "tea")
    values.update(Order=str, Grant=Grant, Invoice=str)
    assert {"order_id": int, "order": str, "return": str}.items() <= get_type_hints(ship).items()


@pytest.mark.parametrize(
    "function",
    [
        lambda: None,
        lambda *grant: None,
        lambda **grant: None,
        lambda grant, /: None,
        lambda grant, order: None,
        lambda grant, *orders: None,
    ],
)
def test_parameter_for_the_grant_must_be_unambiguous(function: Any) -> None:
    with pytest.raises(ConfigError, match=r"needs a parameter of that name, after .* \(…, \*, grant\)"):
        locked("/locks/a", grant="grant")(function)


def test_grant_must_be_a_name() -> None:
    with pytest.raises(ConfigError, match="must be the name of a parameter"):
        locked("/locks/a", grant=True)(lambda **more: None)


@pytest.mark.parametrize("decorator", [locked, partial(once, slot="hour")], ids=["locked", "once"])
@pytest.mark.parametrize(
    "function",
    [
        lambda order, *, grant: (order, grant),
        lambda order, grant: (order, grant),
        lambda order, grant=None, *, region="eu": (order, grant),
        lambda order, **more: (order, more["grant"]),
    ],
)
def test_both_decorators_pass_the_grant_to_the_same_parameters(decorator, function, zk_fake_store) -> None:
    order, grant = decorator("/orders/{order}", grant="grant")(function)(7)

    assert (7, True) == (order, grant.path.startswith("/orders/7"))


def test_grant_is_no_part_of_a_key() -> None:
    def ship(*, grant: Grant) -> None: ...

    with pytest.raises(ConfigError, match=r"ship\(\) has no parameters"):
        locked("/locks/{grant}", grant="grant")(ship)


# --- checked when decorating


async def coroutine() -> None:
    """Be decorated."""


async def async_generator() -> Any:
    """Be decorated."""
    yield 1


def generator() -> Any:
    """Be decorated."""
    yield 1


def plain() -> None:
    """Be decorated."""


@pytest.mark.parametrize(
    ("function", "says"),
    [
        (property(lambda self: 1), "put @locked below @property"),
        (ZkLock, "decorates functions and methods, not <class"),
        (17, "decorates functions and methods, not 17"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_what_cannot_be_decorated_says_so(function: Any, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        locked("/locks/a")(function)


@pytest.mark.parametrize("arguments", [(), (17,), (17, "eu")])
def test_call_of_a_function_decorated_without_a_path_says_so(arguments: tuple[object, ...]) -> None:
    decorated: Any = locked(lambda *_: "shipped")  # @locked instead of @locked("/locks/orders")
    with pytest.raises(ConfigError, match=r"it needs a path: @locked\('/locks/orders'\)"):
        decorated(*arguments)


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"timeout": -1}, "timeout must be at least 0"),
        ({"timeout": "1"}, "timeout must be a number"),
        ({"on_busy": "skp"}, "on_busy must be 'raise' or 'skip', not 'skp'; .* catch AcquireTimeoutError"),
        ({"on_busy": "skip"}, "timeout=None waits forever: give timeout=0"),
        ({"dialect": "java"}, "dialect must be one of"),
        ({"max_hold": 0}, "max_hold must be positive"),
        ({"nonsense": 1}, "cannot make its lock: .*'nonsense'"),
        ({"lock": "mutex"}, "lock must be a lock class or a function"),
        ({"lock": ZkReadWriteLock}, r"lock=lambda path, \*\*options: ReadWriteLock\(path, \*\*options\).write"),
        ({"lock": ZkSemaphore}, "cannot make its lock: .*'permits'"),
        ({"key": 17}, "key must be a template or a function, not 17"),
        ({"key": "/locks/{order}"}, r"plain\(\) has no parameters"),
    ],
)  # fmt: skip
def test_wrong_option_is_found_when_decorating(options: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        locked(**{"key": "/locks/a", **options})(plain)


def test_wrong_kind_of_lock_is_found_when_decorating() -> None:
    with pytest.raises(ConfigError, match=r"a lock for asyncio, not ZkLock; .*: AsyncReadWriteLock"):
        locked("/locks/a", lock=ZkLock)(coroutine)
    with pytest.raises(ConfigError, match="a lock for threads, not AsyncZkLock"):
        locked("/locks/a", lock=AsyncZkLock)(plain)
    with pytest.raises(ConfigError, match="on_lost"):
        locked("/locks/a", on_lost="signal")(plain)
    with pytest.raises(ConfigError, match="on_lost must be 'cancel' or 'signal'"):
        locked("/locks/a", on_lost="ignore")(coroutine)


def test_coroutine_function_stays_one() -> None:
    assert inspect.iscoroutinefunction(locked("/locks/a")(coroutine))


def test_partial_of_a_lock_class_makes_the_lock() -> None:
    made: list[str] = []

    class Pool(ZkSemaphore):
        def __enter__(self) -> Any:
            made.append(f"{self.path} {self._spec.rule.limit}")

        def __exit__(self, *error: object) -> None: ...

    @locked("/pools/{name}", lock=functools.partial(Pool, permits=4))
    def run(name: str) -> None: ...

    run("gpu")
    assert ["/pools/gpu 4"] == made


@pytest.mark.parametrize(
    "function",
    [
        contextmanager(generator),
        asynccontextmanager(async_generator),
        functools.partial(contextmanager(generator)),
        functools.wraps(generator)(lambda *_: generator()),
        functools.wraps(async_generator)(lambda *_: async_generator()),
    ],
)
def test_decorated_generator_is_refused(lock: type[RecordedLock], function: Any) -> None:
    """Its body would run without the lock."""
    with pytest.raises(ConfigError, match="would run after the release"):
        locked("/locks/a", lock=lock)(function)()


def test_function_may_return_a_generator_or_context_manager_of_its_own(lock: type[RecordedLock]) -> None:
    results = iter([generator(), contextmanager(generator)()])
    ship = locked("/locks/a", lock=lock)(lambda: next(results))

    assert [1] == list(ship())
    with ship() as value:
        assert 1 == value


def test_function_that_returns_a_coroutine_is_refused(lock: type[RecordedLock]) -> None:
    @locked("/locks/a", lock=lock)
    def run() -> Any:
        return coroutine()

    with pytest.raises(ConfigError, match="would run after the release"):
        run()
    assert not lock.made[-1].is_held
