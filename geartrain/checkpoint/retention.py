"""Which checkpoints a run keeps: the last few, the best by a metric, and the last before the loss exploded.

Each checkpoint holds the metrics of its step, so the choice needs no state of its own and is the same after a resume.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from geartrain.checkpoint.files import (
    CheckpointMetadata,
    list_checkpoints,
    read_checkpoint_metadata,
    remove_checkpoint,
)
from geartrain.common.errors import ConfigurationError

DEFAULT_KEEP_LAST = 2
"""Number of checkpoints to keep, in case the newest is corrupt."""


@dataclass(frozen=True, kw_only=True)
class Retention:
    """The checkpoints to keep.

    Args:
        last: How many of the newest to keep, at least 1.
        best_metric: Also keep the one with the best value of this evaluation metric.
        lower_is_better: The direction of that metric.
    """

    last: int = DEFAULT_KEEP_LAST
    best_metric: str | None = None
    lower_is_better: bool = False

    def find_best(self, folder: Path) -> CheckpointMetadata | None:
        """Return the best checkpoint in `folder`, the earliest of equals, or None if none has the metric."""
        metric = self.best_metric
        if metric is None:
            return None
        candidates = []
        for path in list_checkpoints(folder):
            with suppress(ConfigurationError):  # it is damaged
                metadata = read_checkpoint_metadata(path)
                if metric in metadata.metrics:
                    candidates.append(metadata)
        choose = min if self.lower_is_better else max
        return choose(candidates, key=lambda candidate: candidate.metrics[metric], default=None)

    def remove_others(self, folder: Path) -> None:
        """Delete the other checkpoints. Call only after a commit, which shows that the newest is finite."""
        best = self.find_best(folder)
        kept = {best.path if best else None, find_last_before_explosion(folder)}
        for path in list_checkpoints(folder)[: -self.last]:
            if path not in kept:
                remove_checkpoint(path)


def find_last_before_explosion(folder: Path) -> Path | None:
    """Return the newest checkpoint whose loss had not exploded, if that of a later one had."""
    has_seen_explosion = False
    for path in reversed(list_checkpoints(folder)):
        with suppress(ConfigurationError):  # it is damaged
            if not read_checkpoint_metadata(path).loss_exploded:
                return path if has_seen_explosion else None
            has_seen_explosion = True
    return None
