"""What the strategies for Lightning's Trainer and for Fabric have in common. This imports neither."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from torch import nn

from geartrain.common.errors import StrategyError
from geartrain.integrations.loop_adapter import STATE_FOLDER_SUFFIX

StartMethod = Literal["popen", "spawn", "fork", "forkserver"]


class BackwardSyncControl:
    """Implements Fabric's `no_backward_sync` by tracking whether gradients are being accumulated."""

    accumulating = False

    @contextmanager
    def no_backward_sync(self, module: nn.Module, enabled: bool) -> Iterator[None]:
        previous = self.accumulating
        self.accumulating = enabled
        try:
            yield
        finally:
            self.accumulating = previous


def strategy_state_folder(checkpoint: str | Path) -> Path:
    """Return the folder for the strategy state of a checkpoint, resolving symbolic links."""
    if "://" in str(checkpoint):
        raise StrategyError(f"checkpoints of this strategy are folders on a file system, and {checkpoint} is not")
    return Path(str(Path(checkpoint).resolve()) + STATE_FOLDER_SUFFIX)
