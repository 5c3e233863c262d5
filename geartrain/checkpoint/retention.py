"""Which checkpoints a run keeps: the last few, the best by a metric, and the last before the loss exploded.

Each checkpoint holds the metrics of its step, so the choice needs no state of its own and is the same after a resume.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from geartrain.checkpoint.files import CheckpointMetadata, readable_checkpoints, remove_checkpoint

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
        candidates = [checkpoint for checkpoint in readable_checkpoints(folder) if metric in checkpoint.metrics]
        choose = min if self.lower_is_better else max
        return choose(candidates, key=lambda candidate: candidate.metrics[metric], default=None)

    def remove_others(self, folder: Path) -> None:
        """Delete the other checkpoints. Call only after a commit, which shows that the newest is finite."""
        best = self.find_best(folder)
        kept = {best.path if best else None, find_last_before_explosion(folder)}
        for checkpoint in readable_checkpoints(folder)[: -self.last]:
            if checkpoint.path not in kept:
                remove_checkpoint(checkpoint.path)


def find_last_before_explosion(folder: Path) -> Path | None:
    """Return the newest checkpoint whose loss had not exploded, if that of a later one had."""
    has_seen_explosion = False
    for checkpoint in reversed(readable_checkpoints(folder)):
        if not checkpoint.loss_exploded:
            return checkpoint.path if has_seen_explosion else None
        has_seen_explosion = True
    return None
