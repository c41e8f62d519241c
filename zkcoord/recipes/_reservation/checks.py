"""The limits that a reservation and a rate limit share."""

from zkcoord import ConfigError
from zkcoord._lock.reserved import LINE, NAMES, PAUSE, PLACE
from zkcoord.znodes import check_path

MOST_PLACES, LONGEST_TTL_S = 1_000, 3_660 * 86_400


def check_own_path(path: str) -> str:
    clean = check_path(path)
    if any(name in f"{clean}/" for name in (f"{LINE}/", f"/{NAMES}/", PLACE, PAUSE, "/%now/")):
        raise ConfigError(
            f"path {path!r:.80} is a part of another reservation: encode it with zkcoord.quote()"
        )
    return clean
