"""Which directories a client creates in front of a member."""

from zkcoord._stores.zookeeper.rules.directories import LASTING_S, MOST, TRUSTED_S, Directories


def test_only_levels_below_the_chroot_that_were_not_used_lately_are_doubted():
    known = Directories("/app")

    assert [("/app/a", 0), ("/app/a/b", 0)] == known.doubtful("/app/a/b", 1)
    assert known.is_in_use("/app/a/b", 2)
    assert not known.is_in_use("/app/a/c", 2)
    assert [] == known.doubtful("/app/a/b", 2)
    assert [("/app/a/c", 0)] == known.doubtful("/app/a/c", 3)
    assert [("/app/a/b", TRUSTED_S)] == known.doubtful("/app/a/b", 2 + TRUSTED_S)


def test_a_directory_that_outlives_its_pauses_is_trusted_until_it_is_missed():
    known = Directories("")
    known.outlived("/a", LASTING_S / 2)
    known.made("/a", 7)
    known.outlived("/a", LASTING_S / 2)
    assert known.doubtful("/a", 1000)

    known.outlived("/a", LASTING_S / 2)
    assert not known.doubtful("/a", 2000)

    known.forget("/a/b")
    assert known.doubtful("/a", 2000)


def test_many_containers_are_forgotten_but_not_their_parent():
    known = Directories("")
    known.made("/a", 1)
    for number in range(MOST):
        known.made(f"/a/{number}", 2)

    assert not known.is_container("/a/0", 2)
    assert known.is_container("/a", 1)
    assert known.is_container(f"/a/{MOST - 1}", 2)


def test_a_persistent_znode_keeps_only_the_containers_above_it():
    known = Directories("")
    for path in (paths := ["/a", "/a/b", "/a/c"]):
        known.made(path, 1)
    known.made_persistent("/a/b/data")

    assert ["/a/c"] == [path for path in paths if known.is_container(path, 1)]


def test_memory_is_bounded():
    known = Directories("")
    for number in range(MOST + 1):
        known.used(f"/{number}", 0)

    assert known.doubtful("/0", 0)
    assert not known.doubtful(f"/{MOST}", 0)


def test_only_a_later_znode_replaces_a_container():
    known = Directories("")
    known.made("/a", 5)

    known.replaced("/a", 4)
    known.replaced("/b", 6)
    assert known.was_container("/a")

    known.replaced("/a", 6)
    assert not known.was_container("/a")
