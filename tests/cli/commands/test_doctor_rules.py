"""What doctor makes of what it has seen, without any server."""

from dataclasses import replace

import pytest
from kazoo.security import make_acl

from zkcoord.cli.commands.doctor_rules import (
    LockDirectory,
    ServerFacts,
    check_directories,
    check_membership,
    check_servers,
    forbids_reading,
)

LEADER = ServerFacts("zk1:2181", None, 0.001, 15.0, "leader", "3.8.4", 2.0, 5)
FOLLOWER = replace(LEADER, address="zk2:2181", mode="follower")
HEALTHY = [LEADER, FOLLOWER, replace(FOLLOWER, address="zk3:2181")]


def levels(servers, asked_s=15.0, known=3):
    return {finding.check: finding.level for finding in check_servers(servers, asked_s, known)}


def text(servers, check, asked_s=15.0, known=3):
    return next(one.text for one in check_servers(servers, asked_s, known) if one.check == check)


def tree(*directories):
    return {finding.check: (finding.level, finding.text) for finding in check_directories(directories)}


def test_healthy_ensemble_has_nothing_but_ok():
    assert {"ok"} == set(levels(HEALTHY).values())


def test_server_that_does_not_answer_is_a_fault():
    servers = [*HEALTHY[:2], ServerFacts("zk3:2181", "refused")]

    found = list(check_servers(servers, 15.0, 3))

    assert [("fault", "zk3:2181", "cannot be reached: refused")] == [
        (one.level, one.where, one.text) for one in found if one.level != "ok"
    ]


def test_servers_that_all_are_down_say_nothing_else():
    assert ["server"] == [
        one.check for one in check_servers([ServerFacts("zk1:2181", "refused")], 15.0, None)
    ]


def test_permits_of_curators_semaphores_are_no_strangers():
    assert {"acl"} == set(tree(LockDirectory("/a/leases", ("_c_x-lease-0000000001",))))


@pytest.mark.parametrize(
    ("modes", "known", "level"),
    [
        (["leader", "follower"], 3, "ok"),
        (["leader", "leader"], 3, "fault"),
        (["standalone"], None, "note"),
        (["standalone", "standalone"], None, "fault"),
        (["follower", "follower"], 3, "note"),
        (["follower", "follower", "follower"], 3, "fault"),
        (["follower", "follower", "observer"], 3, "note"),
        (["leader", None], 3, "note"),
    ],
)
def test_roles(modes, known, level):
    assert level == levels([replace(LEADER, mode=mode) for mode in modes], known=known)["roles"]


def test_servers_that_do_not_know_each_other():
    alone = replace(LEADER, mode="standalone")
    assert "two clients can hold the same lock" in text([alone, alone], "roles")


def test_hosts_that_leave_servers_out():
    assert "names 1 of 3" in text([LEADER], "hosts")
    assert "hosts" not in levels([LEADER], known=1)
    assert "note" == levels([LEADER], known=None)["hosts"]
    assert "note" == levels([replace(LEADER, mode=None)], known=None)["hosts"]
    assert "hosts" not in levels([replace(LEADER, mode="standalone")], known=None)


def test_versions():
    assert "fault" == levels([replace(LEADER, version="3.5.9")])["version"]
    mixed = [LEADER, replace(FOLLOWER, version="3.9.2")]
    assert "3.8.4 and 3.9.2 side by side" in text(mixed, "version")
    assert "version" not in levels([replace(LEADER, version="3.10.0")])


def test_version_that_is_too_old_is_found_beside_one_with_two_digits():
    mixed = [replace(LEADER, version="3.10.0"), replace(FOLLOWER, version="3.5.9")]
    assert "3.5.9 is too old" in text(mixed, "version")


def test_session_that_ends_before_a_cut_off_server_notices():
    short = [replace(server, negotiated_s=6.0) for server in HEALTHY]

    assert "warning" == levels(short, asked_s=6.0)["session timeout"]
    assert "for up to 4 s after the next holder has the lock" in text(short, "session timeout", asked_s=6.0)
    assert "ok" == levels(HEALTHY)["session timeout"]


def test_timeout_that_was_not_granted():
    assert "requested 60 s, but got 15 s" in text(HEALTHY, "session timeout", asked_s=60.0)


def test_tick_time_beyond_what_is_assumed():
    slow = [replace(server, tick_s=4.0) for server in HEALTHY]

    assert "fault" == levels(slow)["tick time"]
    assert "Coordinator(tick_time=4)" in text(slow, "tick time")
    assert "tick time" not in levels([replace(server, tick_s=3.0) for server in HEALTHY])
    assert "tick time" not in levels([replace(LEADER, tick_s=3.0, negotiated_s=6.0)])
    assert "fault" == levels([replace(LEADER, tick_s=3.001)])["tick time"]
    assert "fault" == levels([replace(LEADER, tick_s=3.0, negotiated_s=5.9)])["tick time"]


@pytest.mark.parametrize(("tick_s", "others"), [(2.0, []), (4.0, [("fault", "-")])])
def test_each_server_that_hides_its_tick_is_named_in_a_note(tick_s, others):
    servers = [replace(LEADER, tick_s=tick_s), *(replace(server, tick_s=None) for server in HEALTHY[1:])]

    found = [(one.level, one.where) for one in check_servers(servers, 15.0, 3) if one.check == "tick time"]

    assert [("note", "zk2:2181, zk3:2181"), *others] == found


def test_slow_and_silent_servers():
    assert "warning" == levels([replace(LEADER, latency_s=0.2)])["server"]
    silent = ServerFacts("zk1:2181", None, 0.001, 15.0)
    assert "note" == levels([silent])["server"]
    assert "4lw.commands.whitelist" in text([silent], "server")
    both = [replace(silent, latency_s=0.2)]
    assert ("note", True) == (levels(both)["server"], "slow" in text(both, "server"))


def test_queues_that_do_not_see_each_other():
    level, said = tree(LockDirectory("/a", ("x-lock-0000000000", "y__lock__0000000001")))["mixed queue"]

    assert "fault" == level
    assert "kazoo and mutex" in said
    assert "mixed queue" not in tree(LockDirectory("/a", ("x-__READ__0000000000", "x-__WRIT__0000000001")))


@pytest.mark.parametrize(
    ("child", "level"),
    [("config", "note"), ("0", "warning"), ("-1", "warning"), ("0000000007", "warning"), ("9", "note")],
)
def test_foreign_children_say_whom_they_block(child, level):
    found, said = tree(LockDirectory("/a", ("x-lock-0000000012", child)))["foreign child"]

    assert level == found
    assert ("Curator waits for it forever" in said) is (level == "warning")


def test_many_foreign_children_are_summed_up():
    found = list(check_directories([LockDirectory("/a", ("x-lock-0000000012", *"abcdef"))]))

    assert 4 == len([one for one in found if one.check == "foreign child"])
    assert any("and 3 more" in one.text for one in found)


@pytest.mark.parametrize(
    ("sequence", "level"), [(10, None), (1_200_000_000, "warning"), (2_000_000_000, "fault"), (-5, "fault")]
)
def test_sequence_numbers_left(sequence, level):
    found = tree(LockDirectory("/a", (f"x-lock-{sequence:010d}",)))

    assert level == found.get("sequence", (None, ""))[0]


def test_clocks_and_acls_are_told_once():
    found = tree(
        LockDirectory("/a", ("x-lock-0000000000",), (("web-1", -42.4), ("web-2", 0.3)), True),
        LockDirectory("/b", ("x-lock-0000000000",), (("web-1", -40.0),), False),
    )

    assert ("warning", "42 s behind the servers'") == (found["clock"][0], found["clock"][1].partition(":")[0])
    assert "1 of 2 lock directories" in found["acl"][1]
    assert "ok" == tree(LockDirectory("/a", ("x-lock-0000000000",), (), False))["acl"][0]
    assert {} == tree()


def test_local_sessions_without_upgrading_are_a_fault():
    assert "fault" == levels([replace(LEADER, refuses_locks=True), *HEALTHY[1:]])["local sessions"]


def config(*numbers):
    return "".join(f"server.{at}=zk{at}:2888:3888:participant;0.0.0.0:2181\n" for at in numbers).encode()


@pytest.mark.parametrize(
    ("servers", "members", "removed"),
    [
        (HEALTHY, (1, 2, 3), []),
        (HEALTHY, (1, 2, 3, 4, 5), []),
        (HEALTHY, (), []),
        (HEALTHY, (1, 2, 4), ["zk3:2181"]),
        ([LEADER, FOLLOWER, ServerFacts("zk3:2181", error="no answer")], (1, 2, 4), ["zk3:2181"]),
        ([replace(LEADER, address="balancer:2181")], (1, 2, 3), []),
        ([replace(LEADER, address="10.0.0.1:2181", id=1)], (1, 2, 3), []),
        ([replace(LEADER, id=1), replace(FOLLOWER, id=2)], (4, 5, 6), ["zk1:2181", "zk2:2181"]),
    ],
)
def test_servers_that_reconfig_has_replaced_are_named(servers, members, removed):
    findings = list(check_membership(servers, config(*members)))

    assert removed == [finding.where for finding in findings]
    assert all("zk4:2181" in finding.text for finding in findings)


@pytest.mark.parametrize(
    ("groups", "weights", "needed"),
    [
        ([], [], []),
        (["1:2:3"], [1, 1, 1], []),
        (["1:2:3"], [10, 1, 1], [1]),
        (["1:2:3"], [1, 1, 2], [3]),
        (["1:2:3"], [3, 2, 2], []),
        (["1:2:3"], [1, 1, 0], [1, 2]),
        (["1:2:3"], [2], [1]),
        (["1:2"], [1, 1], []),
        (["1:2:3", "4:5:6"], [1, 1, 1, 5, 1, 1], [4]),
        (["1:2:3", "4:5:6", "7:8:9"], [10], []),
        (["1:2:3", "4:5:6", "7:8:9"], [10, 1, 1, 0, 0, 0], [1]),
    ],
)
def test_server_whose_weight_decides_the_quorum_gets_a_warning(groups, weights, needed):
    lines = [f"group.{number}={ids}\n" for number, ids in enumerate(groups, 1)]
    lines += [f"weight.{number}={weight}\n" for number, weight in enumerate(weights, 1)]
    members = config(*(":".join(groups) or "1:2:3").split(":"))

    found = check_membership([LEADER], members + "".join(lines).encode() + b"version=0")

    assert [("warning", "quorum", f"server.{number}") for number in needed] == [
        (one.level, one.check, one.text.split()[0]) for one in found
    ]


@pytest.mark.parametrize(
    ("names", "known", "resolved", "warnings"),
    [
        (1, None, ("10.0.0.1:2181", "10.0.0.2:2181"), 1),
        (1, 1, ("10.0.0.1:2181", "10.0.0.2:2181"), 1),  # each may be an ensemble of one
        (1, 3, ("10.0.0.1:2181", "[fd00::1]:2181", "[fd00::2]:2181"), 1),
        (2, 3, ("10.0.0.1:2181", "10.0.0.2:2181"), 2),
        (3, 3, ("10.0.0.1:2181", "10.0.0.2:2181"), 0),
        (3, None, ("10.0.0.1:2181", "10.0.0.2:2181"), 0),
        (1, None, ("10.0.0.1:2181", "[fd00::1]:2181"), 0),
    ],
)
def test_names_that_may_stand_for_several_servers(names, known, resolved, warnings):
    servers = [replace(server, resolved=resolved) for server in HEALTHY[:names]]

    found = [one for one in check_servers(servers, 15.0, known) if one.level == "warning"]

    assert [server.address for server in servers[:warnings]] == [one.where for one in found]
    assert all(", ".join(resolved) in one.text for one in found)


@pytest.mark.parametrize(
    ("entries", "logins", "expected"),
    [
        ("digest:app:x:cdrwa", [], True),
        ("digest:app:x:cdrwa", [("digest", "ops:secret")], True),
        ("digest:app:x:cdrwa", [("sasl", "app:secret")], True),
        ("digest:app:x:cdrwa", [("digest", "ops:secret"), ("digest", "app:se:cret")], False),
        ("digest:app:x:cdwa", [("digest", "app:secret")], True),
        ("sasl:app:r", [], True),
        ("sasl:app:r", [("digest", "app:secret")], True),
        ("sasl:app:r", [("sasl", "")], False),
        ("digest:app:x:r world:anyone:cdwa ip:10.0.0.1:c", [], True),
        ("digest:app:x:r world:anyone:r", [], False),
        ("digest:app:x:r ip:10.0.0.1:r", [], False),
        ("x509:CN=app:r", [], False),
        ("plugin:app:r", [], False),
        ("", [], False),
    ],
)
def test_acl_forbids_reading_only_if_no_entry_can_match(entries, logins, expected):
    acl = [
        make_acl(scheme, ":".join(name), read="r" in letters, create="c" in letters, admin="a" in letters)
        for scheme, *name, letters in (entry.split(":") for entry in entries.split())
    ]

    assert expected == forbids_reading(acl, logins)


@pytest.mark.parametrize(("has_login", "level"), [(False, "warning"), (True, "note")])
def test_directory_that_was_read_against_its_acl_is_not_ok(has_login, level):
    directories = [LockDirectory("/a", (), is_forbidden=True), LockDirectory("/b", ())]

    (found,) = check_directories(directories, has_login=has_login)

    assert (level, "acl", "/a") == (found.level, found.check, found.where)
    assert "skipACL=yes" in found.text
