"""Random operations on a ZooKeeper server, as strategies of Hypothesis."""

from hypothesis import strategies as st

from tests.support.checks.differential import CLIENTS, OPEN, Step
from tests.support.servers.zk_raw import digest_auth, multi
from zkcoord.server import records as r
from zkcoord.server.acl import digest_id
from zkcoord.server.codes import Op
from zkcoord.server.requests import Record

PATHS = st.sampled_from(
    ["/a", "/b", "/a/a", "/a/b", "/a/a/a", "/b/q0000000000", "/a/0000000001", ""] * 4
    + ["/a/", "/.", "/a/../b", "//a", "/\x01", "/a\0", "/\U0001f600", "/é", "!", "!a", "!/zookeeper/quota/x"]
)
DATA = st.sampled_from([b"", b"x", b"yy", None])
ACLS = st.sampled_from(
    [OPEN] * 8
    + [
        (),
        (r.ACL(1, r.Id("world", "anyone")),),
        (r.ACL(30, r.Id("world", "anyone")),),
        (r.ACL(31, digest_id("one:1")),),
        (r.ACL(31, r.Id("auth", "")),),
        (r.ACL(31, r.Id("auth", "")), *OPEN, *OPEN),
        (r.ACL(15, digest_id("two:2")), r.ACL(17, digest_id("one:1"))),
        (r.ACL(31, r.Id("ip", "127.0.0.1")),),
        (r.ACL(31, r.Id("ip", "127.0.0.0/8")), r.ACL(1, r.Id("world", "anyone"))),
        (r.ACL(31, r.Id("ip", "10.0.0.0/40")),),
        (r.ACL(31, r.Id("digest", "no colon")),),
        (r.ACL(31, r.Id("nobody", "x")),),
        (r.ACL(31, r.Id(None, None)),),
    ]
)
VERSIONS = st.sampled_from([-1, -1, -1, 0, 0, 1, 2])
FLAGS = st.sampled_from([0, 0, 0, 1, 1, 2, 2, 3, 4])


def creates() -> st.SearchStrategy[tuple[int, Record]]:
    plain = st.tuples(
        st.sampled_from([Op.CREATE, Op.CREATE, Op.CREATE2]),
        st.builds(r.CreateRequest, PATHS, DATA, ACLS, FLAGS | st.sampled_from([5, 6, 7, -1])),
    )
    container = st.tuples(
        st.just(Op.CREATE_CONTAINER), st.builds(r.CreateRequest, PATHS, DATA, ACLS, st.just(4) | FLAGS)
    )
    # A real server breaks on a negative time with other flags, so these are left out.
    ttl = st.tuples(
        st.just(Op.CREATE_TTL),
        st.builds(
            r.CreateTTLRequest,
            PATHS,
            DATA,
            ACLS,
            st.sampled_from([5, 6]),
            st.sampled_from([10**9, 1 << 41, 0, -1]),
        )
        | st.builds(r.CreateTTLRequest, PATHS, DATA, ACLS, FLAGS, st.just(1000)),
    )
    return st.one_of(plain, plain, plain, container, ttl)


def in_multi() -> st.SearchStrategy[tuple[int, Record]]:
    return st.one_of(
        creates(),
        st.tuples(st.sampled_from([Op.DELETE, Op.CHECK]), st.builds(r.PathVersionRequest, PATHS, VERSIONS)),
        st.tuples(st.just(Op.SET_DATA), st.builds(r.SetDataRequest, PATHS, DATA, VERSIONS)),
    )


def reads(*ops: int) -> st.SearchStrategy[tuple[int, Record]]:
    return st.tuples(st.sampled_from(ops), st.builds(r.PathWatchRequest, PATHS, st.booleans()))


def typed(types: list[int], *ops: int) -> st.SearchStrategy[tuple[int, Record]]:
    return st.tuples(st.sampled_from(ops), st.builds(r.PathTypeRequest, PATHS, st.sampled_from(types)))


# The root of a whole server differs: other sequences leave nodes there.
BELOW = PATHS.filter(lambda path: path not in ("!", "!/zookeeper/quota/x"))
LISTS = st.lists(PATHS, max_size=3).map(tuple)
OPERATIONS = st.one_of(
    creates(),
    creates(),
    in_multi(),
    in_multi(),
    st.tuples(st.just(Op.SET_ACL), st.builds(r.SetACLRequest, BELOW, ACLS, VERSIONS)),
    reads(Op.EXISTS, Op.GET_DATA),
    st.tuples(
        st.sampled_from([Op.GET_CHILDREN, Op.GET_CHILDREN2]),
        st.builds(r.PathWatchRequest, BELOW, st.booleans()),
    ),
    st.tuples(st.sampled_from([Op.GET_ACL, Op.GET_ALL_CHILDREN_NUMBER]), st.builds(r.PathRequest, BELOW)),
    st.tuples(
        st.sampled_from([Op.SYNC, Op.GET_EPHEMERALS]), st.builds(r.NullablePathRequest, BELOW | st.none())
    ),
    st.tuples(st.just(Op.MULTI), st.lists(in_multi(), max_size=4).map(lambda parts: multi(*parts))),
    st.tuples(
        st.just(Op.MULTI_READ),
        st.lists(
            st.tuples(
                st.sampled_from([Op.GET_DATA, Op.GET_CHILDREN]),
                st.builds(r.PathWatchRequest, BELOW, st.booleans()),
            ),
            max_size=3,
        ).map(lambda parts: multi(*parts)),
    ),
    typed([0, 1, 2], Op.ADD_WATCH),
    typed([1, 2, 3, 4], Op.CHECK_WATCHES, Op.REMOVE_WATCHES),
    st.tuples(
        st.just(Op.SET_WATCHES), st.builds(r.SetWatchesRequest, st.integers(-2, 30), LISTS, LISTS, LISTS)
    ),
    st.tuples(
        st.just(Op.SET_WATCHES2),
        st.builds(r.SetWatches2Request, st.integers(-2, 30), LISTS, LISTS, LISTS, LISTS, LISTS),
    ),
    st.tuples(st.just(Op.AUTH), st.sampled_from([digest_auth("one:1"), digest_auth("two:2")])),
    st.tuples(st.sampled_from([Op.WHO_AM_I, Op.PING, "reconnect", "renew"]), st.none()),
    st.tuples(st.just(Op.RECONFIG), st.just(r.ReconfigRequest("", "", "", -1))),
)
STEPS = st.builds(lambda client, operation: Step(client, *operation), st.integers(0, CLIENTS - 1), OPERATIONS)
