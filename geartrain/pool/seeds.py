"""Makes every copy of a script start with the same hash seed and random states, which are new in each run.

Otherwise, an unseeded split or the order of a set would give each machine other data. `sitecustomize.py` seeds each
generator when its module is imported, so a script's own seeding comes later and wins.
"""

from __future__ import annotations

import os
import secrets
from pathlib import Path

from geartrain.common.job_record import Message
from geartrain.pool.environment import SEED_VARIABLE

_MAX_SEED = 2**32 - 1  # of PYTHONHASHSEED, for which 0 means no randomization


class JobSeeds(Message):
    """The seed of the global generators, and the value of PYTHONHASHSEED."""

    seed: int = 0
    hash_seed: str = "0"

    @classmethod
    def create(cls, seed: int | None) -> JobSeeds:
        """Return the seeds of a resumed run's `seed`, or else new ones. The user's hash seed stays."""
        if seed is None:
            seed = 1 + secrets.randbelow(_MAX_SEED)
        own = os.environ.get("PYTHONHASHSEED", "")
        return cls(seed=seed, hash_seed=str(seed) if own in ("", "random") else own)

    def variables(self, folder: Path) -> dict[str, str]:
        """Return the environment for one start of a command, and create `folder` for it."""
        folder.mkdir()
        return {SEED_VARIABLE: f"{self.seed}:{folder.absolute()}", "PYTHONHASHSEED": self.hash_seed}
