"""What a launcher provides if its ranks cannot connect to each other with gloo, NCCL and UDP, as on a pool."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import torch.distributed as dist

from geartrain.core.datagrams import DatagramEndpoint
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder


class RunLinks(Protocol):
    """One rank's connections in one run. Ranks are those of the run, and a name is the same on all of them."""

    def group(self, name: str, ranks: Sequence[int]) -> dist.ProcessGroup:
        """Return a new process group for tensors of any device. Only its members call this."""

    def datagrams(self, name: str, recorder: RankLogRecorder, size: int) -> DatagramEndpoint:
        """Return a new endpoint for packets of at most `size` bytes."""

    def close(self, error: str | None) -> None:
        """Fail what is pending here. With an `error`, also fail the operations of all other ranks."""
