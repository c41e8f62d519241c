"""Which directories a client creates in front of a member."""

from zkcoord._stores.zookeeper.rules.directories import (
    LASTING_S,
    MAX_DIRECTORIES,
    TRUSTED_S,
    KnownDirectories,
)


def test_only_levels_below_the_chroot_that_were_not_used_lately_are_doubted():
    known = KnownDirectories("/app")

    assert [("/app/a", 0), ("/app/a/b", 0)] == known.possibly_missing("/app/a/b", 1)
    assert known.is_in_use("/app/a/b", 2)
    assert not known.is_in_use("/app/a/c", 2)
    assert [] == known.possibly_missing("/app/a/b", 2)
    assert [("/app/a/c", 0)] == known.possibly_missing("/app/a/c", 3)
    assert [("/app/a/b", TRUSTED_S)] == known.possibly_missing("/app/a/b", 2 + TRUSTED_S)


def test_a_directory_that_outlives_its_pauses_is_trusted_until_it_is_missed():
    known = KnownDirectories("")
    known.record_survival("/a", LASTING_S / 2)
    known.record_container("/a", 7)
    known.record_survival("/a", LASTING_S / 2)
    assert known.possibly_missing("/a", 1000)

    known.record_survival("/a", LASTING_S / 2)
    assert not known.possibly_missing("/a", 2000)

    known.forget("/a/b")
    assert known.possibly_missing("/a", 2000)


def test_many_containers_are_forgotten_but_not_their_parent():
    known = KnownDirectories("")
    known.record_container("/a", 1)
    for number in range(MAX_DIRECTORIES):
        known.record_container(f"/a/{number}", 2)

    assert not known.is_container("/a/0", 2)
    assert known.is_container("/a", 1)
    assert known.is_container(f"/a/{MAX_DIRECTORIES - 1}", 2)


def test_a_persistent_znode_keeps_only_the_containers_above_it():
    known = KnownDirectories("")
    for path in (paths := ["/a", "/a/b", "/a/c"]):
        known.record_container(path, 1)
    known.record_persistent("/a/b/data")

    assert ["/a/c"] == [path for path in paths if known.is_container(path, 1)]


def test_memory_is_bounded():
    known = KnownDirectories("")
    for number in range(MAX_DIRECTORIES + 1):
        known.record_use(f"/{number}", 0)

    assert known.possibly_missing("/0", 0)
    assert not known.possibly_missing(f"/{MAX_DIRECTORIES}", 0)


def test_only_a_later_znode_replaces_a_container():
    known = KnownDirectories("")
    known.record_container("/a", 5)

    known.record_replaced("/a", 4)
    known.record_replaced("/b", 6)
    assert known.was_container("/a")

    known.record_replaced("/a", 6)
    assert not known.was_container("/a")
