"""What a coordinator's session has in use: the one place where tests look into it."""

from typing import Any

from zkcoord import Coordinator


def in_use(coordinator: Coordinator) -> dict[str, int]:
    """Return how many of each kind there are, without those of which there is none."""
    session: Any = coordinator.session()
    counts = {
        "acquires": len(session.state.acquires),
        "claims": len(session.state.owners),
        "members": len(session.state.holds),
        "deletes": len(session.clean_up.pending_deletes),
        "watches": len(session.watches),
        "for closed loops": len(session.service.finalizers),
    }
    return {name: count for name, count in counts.items() if count}
