"""DDP: bucketed all-reduce of gradients, overlapped with backward."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from geartrain.comm.exchange_options import ExchangeOptions
from geartrain.common.errors import IncompatibleComponents, StrategyError
from geartrain.common.parts import load_entry_point
from geartrain.core.gradients.bucket_plan import DEFAULT_BUCKET_SIZE
from geartrain.core.options.fields import Range, Size
from geartrain.core.strategy import OnResize, Paper, Requirements, Roles, TrainingEffect
from geartrain.strategies.checkpointing import CheckpointingStrategy

if TYPE_CHECKING:
    from torch import nn

    from geartrain.comm.exchange.parts import ExchangeParts
    from geartrain.comm.gradients.sparse_rows import SparseRows
    from geartrain.core.strategy_api import (
        Context,
        Service,
        StepHooks,
        Task,
        TaskWorker,
        TrainingLoop,
    )
    from geartrain.core.sync.exchange_timer import StepSplit

_MIN_BITS: dict[object, int] = {"int4": 4, "int8": 8}


@dataclass(frozen=True, kw_only=True)
class WholeModelStrategy(CheckpointingStrategy):
    """Base class of `DDP` and `Single`, whose workers train the task's whole model in the ordinary training step."""

    @property
    def has_layout_independent_state(self) -> bool:
        return True

    def bind_worker(self, ctx: Context, task: Task) -> TaskWorker:
        worker = super().bind_worker(ctx, task)
        if self.effect != "late":  # The gradients in flight would belong to other buckets.
            worker.allow_unfreezing(self._max_bucket_bytes())
        return worker

    @property
    def can_skip_steps(self) -> bool:
        return type(self).attach is DDP.attach and self.effect != "late"

    def _max_bucket_bytes(self) -> int | None:
        """Return the size of the gradient buckets that are formed anew after unfreezing, or None for no limit."""
        return None


@dataclass(frozen=True, kw_only=True)
class DDP(ExchangeOptions, WholeModelStrategy):
    """All workers sum their gradients and take the same step.

        g <- sum_i weight_i * g_i          bucket by bucket, as soon as a bucket's gradients are ready
        w <- w - lr * g                    on every worker, with the task's optimizer

    Here g_i is the gradient of worker i, and weight_i its fraction of the global batch. With a `codec`, each worker
    sends codec(weight_i * g_i + e_i) instead, where the residual e_i is the error of its earlier steps if there is
    `error_feedback`. An `aggregator` replaces the weighted sum. `top_k`, `gtop_k`, `powersgd`, `qsgd`, `terngrad` and
    `sign_sgd` are presets of these options.

    With `delay=1`, workers look ahead. While the mean of a step is on the link, each computes its next gradient after a
    provisional step with its own. It then undoes that step, and takes the real one with the mean, so all workers keep
    one model and one optimizer state. The step before a scheduled evaluation or checkpoint waits for its own mean. This
    follows SAPipe (Chen and others, 2022) and ACCO (Nabli and others, 2024).

    Differs from the paper: in the paper, Horovod fuses ready tensors within a time window; here the buckets are fixed
    before training. Of the exchanges, only the ring is in the paper.

    Args:
        overlap: start the all-reduce of a bucket during backward, as the paper's ring does; otherwise all buckets
            follow after backward.
        bucket_size: maximum size of a gradient bucket; none: one bucket for the whole model. The default is that of
            PyTorch's DDP; Horovod's is 64 MB.
        momentum_correction: apply SGD's momentum before compression, so that values which error feedback sends late
            get it too; with "top_k", as in Deep Gradient Compression; none: if there is momentum and error feedback,
            and no delay.
        delay: 0, or 1: exchange the gradients during the whole next step, and apply them at its end. `ddp` looks
            ahead meanwhile, which takes a second optimizer step. Presets use the stale gradients, which halves the
            highest stable learning rate. Both take two more copies of the gradients. Only `ddp` in an elastic job
            survives a lost node.
        delay_after: the number of first steps that wait for their own mean. At a high learning rate, looking ahead
            harms mainly those.
        adaptive_bits: with "int4" or "int8", send a tensor in 8 or 16 bits while fewer would swamp its small values,
            as beside an unscaled input. Rows without a gradient stay zero. Predictions assume that none needs more.
        offload_state: with a codec, a `bucket_size` and over 4 million trained parameters, keep residuals in host
            memory, and exchange one bucket at a time, splitting large tensors. That needs under 2 bytes of device
            memory per parameter, but adds copies and latency. An elastic job keeps several buckets in flight, and
            offloads only on nodes whose device memory is short.

    Costs, per worker and step, for M bytes of gradients on W workers: the ring sends 2 M (W - 1)/W bytes in 2 (W - 1)
    messages per bucket, with uneven chunks counted exactly. See `geartrain.comm.collectives` for the other
    algorithms; "native" uses the backend's algorithm for the bucket size. Memory: one extra copy of the gradients.
    With a codec, M is the size of its payload; "all_to_all" sends as much as the ring, and "all_gather" M (W - 1).
    Error feedback stores one more copy in float32, and encoding takes device time during backward.

        T_ring(M) = 2 (W - 1) alpha + 2 (W - 1)/W M/B + (W - 1)/W M gamma
        step      = max(t_f + t_b, end of the last bucket) + t_u,   ready buckets are sent one at a time

    Here alpha is the latency of a message, B the link bandwidth, gamma the reduction time per byte, t_f the forward
    time, t_b the backward time, and t_u the optimizer time.

    Use it first: its traffic does not grow with W. If latency dominates (many small buckets, distant machines), use
    larger buckets. If bandwidth does, try `codec=int8` or `codec=int4,delay=1`. Batch-norm statistics stay local
    unless the task sets `sync_batch_norm`. Parameters that no worker used are not updated, but an aggregator, a server,
    or a codec other than "bf16" without `adaptive_bits` gives them a zero gradient. In your own loop,
    `skip_unused=True` prevents that, and gradient accumulation is set with `attach(num_microbatches=...)`. Of an
    embedding with `sparse=True`, only the touched rows are sent, in an all-gather after backward. That allows no codec
    but "fp16" and "bf16", and no error feedback, aggregator, delay or server.

    Example:
        >>> str(DDP(bucket_size=None, exchange="ring"))
        'ddp:bucket_size=none,exchange=ring'
    """

    name = "ddp"
    summary = "data parallel: all-reduce of gradient buckets during backward"
    paper = Paper(
        title="Performance Analysis and Comparison of Distributed Machine Learning Systems",
        authors="Salem Alqahtani, Murat Demirbas",
        year=2019,
        venue="arXiv 1909.02061",
        section="abstract; the analytical models are derived, the paper's own were not read",
    )

    delay_looks_ahead: ClassVar[bool] = True
    """False if `delay` only applies gradients late, as a paper's rule does."""

    overlap: bool = True
    bucket_size: Size | None = DEFAULT_BUCKET_SIZE
    momentum_correction: bool | None = False
    delay: Annotated[int, Range(0, 1)] = 0
    delay_after: Annotated[int, Range(0)] = 0
    adaptive_bits: bool = False
    offload_state: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self.check_exchange()
        if self.momentum_correction and not self.exchange_parts.error_feedback:
            raise IncompatibleComponents(
                "momentum correction requires a lossy codec with error feedback.\n"
                f"  got: {self}\n"
                "  use: codec=top_k; or another lossy codec with error_feedback=true; or momentum_correction=false"
            )
        if self.delay and (self.momentum_correction or not self.overlap):
            raise IncompatibleComponents(
                "delay=1 requires overlap, and does not support momentum correction.\n"
                f"  got: {self}\n"
                "  use: overlap=true and momentum_correction=false; or delay=0"
            )
        if self.delay_after and not self.looks_ahead:
            raise IncompatibleComponents(
                f"delay_after postpones look-ahead.\n  got: {self}\n  use: ddp with delay=1; or delay_after=0"
            )

    def check_exchange(self, num_workers: int = 1) -> None:
        is_plain = self.exchange == "auto" and self.aggregator == "mean" and not self.error_feedback
        if self.adaptive_bits and not (is_plain and self.codec in _MIN_BITS and self.block_size is None):
            raise IncompatibleComponents(
                "adaptive_bits has its own blocks and route, and only sums gradients.\n"
                f"  got: {self}\n"
                "  use: codec=int4 or int8, without block_size, error_feedback, exchange and aggregator"
            )
        super().check_exchange(num_workers)

    @property
    def exchange_parts(self) -> ExchangeParts:
        parts = super().exchange_parts
        if not self.adaptive_bits:
            return parts
        from geartrain.comm.exchange.adaptive_bits import AdaptiveBits

        return replace(parts, exchange=AdaptiveBits(_MIN_BITS[self.codec]))

    @property
    def looks_ahead(self) -> bool:
        """Whether gradients are computed at provisional weights while the previous ones are exchanged."""
        return bool(self.delay) and self.delay_looks_ahead

    @property
    def may_offload(self) -> bool:
        """Whether a model that is large enough keeps its state in host memory."""
        return self.offload_state and self.codec != "none" and self.bucket_size is not None

    @property
    def requirements(self) -> Requirements:
        if self.looks_ahead:  # The provisional step needs the model's optimizer and its clipping.
            return Requirements(attachable=True, whole_model=True)
        return Requirements(attachable=True, position_dependent=bool(self.delay) and not self.is_lossless)

    def check_task(self, task: Task, num_workers: int) -> None:
        import torch

        # With an aggregator, each worker has its own loss scale, and would skip other updates.
        follows_loss_scale = self.looks_ahead and self.aggregator == "mean"
        if self.delay and task.autocast == torch.float16 and not follows_loss_scale:
            raise StrategyError(f"{self} does not support float16 loss scaling; use autocast=torch.bfloat16")

    @property
    def effect(self) -> TrainingEffect:
        if self.delay:
            return "late"
        return "exact" if self.is_lossless else "lossy"

    @property
    def supports_elastic(self) -> bool:
        # A server belongs to one launch, and the stale gradients of a preset to the workers of the step before.
        return self.exchange != "server" and (self.looks_ahead or not self.delay)

    @property
    def needs_dense_gradients(self) -> bool:
        if self.delay or self.exchange == "server":
            return True
        # Other codecs, residuals and aggregators work on positions in a bucket, and the touched rows have none.
        return self.codec not in ("none", "fp16", "bf16") or self.aggregator != "mean" or bool(self.error_feedback)

    @property
    def on_resize(self) -> OnResize:
        return "equal" if self.is_lossless else "own"

    @property
    def has_layout_independent_state(self) -> bool:
        return self.is_lossless and not self.delay

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        from geartrain.checkpoint.resharding import reshard_exchange_state

        if self.is_lossless:
            return super().reshard_state(states, rank, num_workers)
        return reshard_exchange_state(states, rank, num_workers)

    def roles(self, num_workers: int) -> Roles:
        return self.exchange_roles(num_workers)

    def bind(self, ctx: Context, task: Task) -> TaskWorker | Service:
        from geartrain.comm.exchange.server_rank import bind_with_server

        if self.exchange == "server":
            return bind_with_server(ctx, self.exchange_parts, lambda: self.bind_worker(ctx, task))
        return self.bind_worker(ctx, task)

    def _max_bucket_bytes(self) -> int | None:
        return self.bucket_size

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        from geartrain.comm.gradients.ddp_hooks import DDPHooks
        from geartrain.core.hooks import NoOpHooks, TaskLoop

        self._reject_checkpointing_in_attach()
        sparse_rows = self._sparse_rows(loop)
        parts = self.exchange_parts
        momentum_correction = self.momentum_correction
        is_alone = ctx.num_workers == 1 and not ctx.members_can_change
        if self.looks_ahead and ctx.elastic is not None:
            from geartrain.comm.gradients.elastic_look_ahead import ElasticLookAheadHooks

            return ElasticLookAheadHooks(
                parts,
                ctx,
                loop,
                bucket_size=self.bucket_size,
                may_offload=self.may_offload,
                early_steps=self.delay_after,
            )
        if self.looks_ahead and not is_alone:  # Alone, a provisional step is the real one.
            from geartrain.comm.gradients.look_ahead import LookAheadHooks

            return LookAheadHooks(
                parts,
                ctx,
                loop,
                bucket_size=self.bucket_size,
                may_offload=self.may_offload,
                early_steps=self.delay_after,
            )
        may_offload = self.may_offload and not is_alone
        if self.delay and not self.looks_ahead:
            from geartrain.comm.gradients.delay import DelayHooks

            return DelayHooks(parts, ctx, loop, bucket_size=self.bucket_size, may_offload=may_offload)
        if is_alone and sparse_rows is None:
            if not isinstance(loop, TaskLoop):
                return NoOpHooks()
            # A task keeps its buckets, so that its step time is that of several workers minus communication.
            parts = DDP().exchange_parts
            momentum_correction = False
        return DDPHooks(
            parts,
            ctx,
            loop,
            bucket_size=self.bucket_size,
            overlap=self.overlap,
            momentum_correction=momentum_correction,
            may_offload=may_offload,
            sparse_rows=sparse_rows,
        )

    def _sparse_rows(self, loop: TrainingLoop) -> SparseRows | None:
        """Return what reduces the gradients of `sparse=True` embeddings, or None if the model has none."""
        import torch

        from geartrain.core.gradients.sparse_gradients import modules_with_sparse_gradients, reject_sparse_gradients

        if self.needs_dense_gradients:
            reject_sparse_gradients(loop.model, str(self))
            return None
        names = modules_with_sparse_gradients(loop.model, include_frozen=True)  # a task may unfreeze them
        if not names:
            return None
        from geartrain.comm.gradients.sparse_rows import SparseRows

        tables = [loop.model.get_submodule(name).get_parameter("weight") for name in names]
        row_dtype = {"fp16": torch.float16, "bf16": torch.bfloat16}.get(str(self.codec))
        return SparseRows(tables, row_dtype)

    def hint(
        self, model: nn.Module, split: StepSplit, num_workers: int, task: Task | None = None, steps: int | None = None
    ) -> str | None:
        """See `GivesHint`. Whoever has chosen a codec, an aggregator or a delay needs none."""
        if self.name != DDP.name or self.all_reduce_algorithm is None or self.delay:
            return None
        describe_gain = load_entry_point("geartrain.training", "describe_gain_of_auto")
        if describe_gain is None:
            return None
        text: str | None = describe_gain(model, split, num_workers, task, steps)
        return text
