"""The base class of strategies with synchronous parameter servers."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal

from geartrain.comm.exchange_options import CodecOptions
from geartrain.common.errors import IncompatibleComponents
from geartrain.core.options.choices import ActivationCheckpoint
from geartrain.core.options.fields import AccumulationOptions, Count
from geartrain.core.strategy import OnResize, Strategy, TrainingEffect
from geartrain.strategies.servers.partition import ServerPartition

if TYPE_CHECKING:
    from geartrain.comm.exchange.parts import ExchangeParts
    from geartrain.core.strategy_api import Context, Service, Task, Worker


class SyncServerStrategy(AccumulationOptions, CodecOptions, Strategy):
    """Base class for synchronous parameter server strategies. Subclasses define the partition.

    Attributes:
        placement: "dedicated" gives servers their own nodes. "colocated" shares devices with workers.
        activation_checkpoint: What the workers recompute in backward.
    """

    splits_model = True  # among its servers

    num_microbatches: Count  # never None, unlike that of `Strategy`
    placement: Literal["dedicated", "colocated"]
    activation_checkpoint: ActivationCheckpoint
    needs_dense_gradients = True

    def __post_init__(self) -> None:
        super().__post_init__()
        parts = self.push_parts
        if parts is not None and (parts.codec.statistic_reduction or parts.codec.needs_summed_payload):
            raise IncompatibleComponents(
                f"{self}: this codec needs a sum over the workers, but they get only new weights from the servers.\n"
                "  use another codec, such as int8 or top_k; or ddp with exchange=server"
            )

    @property
    def push_parts(self) -> ExchangeParts | None:
        """The codec and error feedback of the pushed gradients, or None if they are sent as they are."""
        return self.parts_with() if self.has_codec_options else None

    @property
    def effect(self) -> TrainingEffect:
        return "lossy" if self.has_codec_options else "exact"

    @property
    def on_resize(self) -> OnResize:
        return "own" if self.has_codec_options else "equal"

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        from geartrain.checkpoint.resharding import reshard_residuals

        if not self.has_codec_options:
            return super().reshard_state(states, rank, num_workers)
        residuals = reshard_residuals([state["residuals"] for state in states], rank, num_workers)
        return {**states[0], "residuals": residuals}

    @abstractmethod
    def make_partition(self, numels: Sequence[int], element_size: int) -> ServerPartition:
        """Partition tensors of `numels` elements, each `element_size` bytes, across the servers."""

    def check_task(self, task: Task, num_workers: int) -> None:
        import torch

        from geartrain.core.optim.shardability import check_optimizer_shardable

        if self.has_codec_options and task.autocast == torch.float16:
            raise IncompatibleComponents(
                f"{self}: a codec would hide a float16 overflow from the servers; use autocast=torch.bfloat16"
            )
        model = task.build_model(0)
        scope = ServerPartition.from_model(model, self.make_partition).optimizer_split_granularity
        check_optimizer_shardable(task.build_optimizer(model), scope, str(self))

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        from geartrain.core.optim.optimizer_step import blocked_overlap_warnings

        partition = ServerPartition.from_model(task.build_model(0), self.make_partition)
        if len(partition.sizes) == 1:  # A single chunk has nothing to overlap with.
            return ()
        return blocked_overlap_warnings(task, "updates and replies do not overlap with backward or with other pushes")

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        from geartrain.strategies.servers.synchronous import SyncServerService, SyncServerWorker

        if ctx.role != "worker":
            return SyncServerService(ctx, task, self.make_partition, self.push_parts)
        return SyncServerWorker(
            ctx, task, self.make_partition, self.activation_checkpoint, self.num_microbatches, self.push_parts
        )
