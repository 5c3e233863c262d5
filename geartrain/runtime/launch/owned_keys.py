"""Keys of a launch's store that only one rank may write, so that rank 0 knows who has sent a value.

A pool's store enforces this. Under another launcher, anyone who can reach the store can write any key.
"""

from __future__ import annotations

import re

_OWNER = re.compile(r"owned-by-([0-9]+)/")


def owned_key(rank: int, name: str) -> str:
    """Return a key that only `rank` and rank 0 may change."""
    return f"owned-by-{rank}/{name}"


def may_write_key(rank: int, key: str) -> bool:
    """Return whether `rank` may change `key`, which may have any prefix."""
    return all(owner == str(rank) for owner in _OWNER.findall(key))
