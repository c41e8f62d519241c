"""The error for a path that another kind of lock uses."""

import pytest

from zkcoord._core.conflicts import SEMAPHORE, foreign_children_error, wrong_kind_error

PLAIN, READER, WRITER = (
    f"_c_42cab518-0000-4000-8000-000000000000-{marker}000000000{number}"
    for number, marker in enumerate(("lock-", "__READ__", "__WRIT__"))
)


@pytest.mark.parametrize(
    ("children", "notes"),
    [
        ((READER, WRITER), ["/a is a read/write lock"]),
        ((PLAIN, READER), ["/a is a plain lock and a read/write lock"]),
        ((PLAIN, "config"), ["/a is a plain lock", "/a has 'config'"]),
        (("config",), ["/a has 'config'"]),
    ],
)
def test_kinds_are_named_and_only_unknown_znodes(children, notes):
    error = foreign_children_error("/a", children)

    *said, hint = error.__notes__
    assert (children, notes) == (error.children, said)
    assert hint.startswith("hint: ")
    assert "remove" not in hint + str(error)


def test_known_holder_is_named_in_the_note_alone():
    error = wrong_kind_error("/a", SEMAPHORE, holder="web-1, pid 7")

    assert "/a is a semaphore, held by web-1, pid 7" == error.__notes__[0]
    assert "web-1" not in str(error)
