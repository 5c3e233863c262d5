"""Derives a separate seed for each rank and purpose from the seed of a run."""

from __future__ import annotations

import hashlib


def derive_seed(seed: int, rank: int, purpose: str) -> int:
    """Return a seed for `(seed, rank, purpose)` that is the same on every machine and engine."""
    digest = hashlib.blake2b(f"{seed}/{rank}/{purpose}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 1
