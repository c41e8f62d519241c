"""
Stripes: a fixed number of locks for any number of keys.

**Problem.** A lock for each of millions of keys makes the server create and delete millions of directories. With one
lock for all keys, every client waits for every other. With stripes, each key belongs to one of n locks.

**Guarantee.** A key belongs to the same lock in every process and version (by BLAKE2 of its UTF-8 text). Use the path
with any kind of lock.

**Cost.** That of the lock.

**Not done.** Keys of the same stripe wait for each other. Two threads that lock two keys in different orders can
deadlock, as with any locks. All clients must use the same number of stripes; this is not checked.
"""

import hashlib

from zkcoord import ConfigError
from zkcoord._runtime.checks import check_count
from zkcoord.znodes import check_path


def stripe(path: str, key: str, stripes: int) -> str:
    """
    Return the path of the lock for a key: one of `stripes` paths below `path`. No I/O.

    Raises:
        ConfigError: `path` or `key` is not a string, or `stripes` is not a number from 1 to 65,536.
    """
    if not isinstance(key, str):
        raise ConfigError(f"key must be str, not {type(key).__name__}")
    check_count("stripes", stripes, 65_536)
    digest = hashlib.blake2b(key.encode("utf-8", "surrogatepass"), digest_size=8).digest()
    return f"{check_path(path)}/{int.from_bytes(digest, 'big') % stripes:05d}"
