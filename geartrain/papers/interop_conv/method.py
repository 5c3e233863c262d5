"""Inter-operator parallelism: independent operators of a training step run at the same time on one device."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import Annotated

import torch

from geartrain.common.errors import StrategyError
from geartrain.core.options.fields import AccumulationOptions, Range
from geartrain.core.strategy import Paper, Requirements, Strategy, check_supports_meta
from geartrain.core.strategy_api import Context, Task, Worker
from geartrain.papers.interop_conv.multi_stream_loss import MultiStreamLoss
from geartrain.papers.interop_conv.step_capture import verify_replay_matches_eager
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single


@dataclass(frozen=True, kw_only=True)
class InterOp(AccumulationOptions, Strategy):
    """Runs the independent operators of forward and backward concurrently, on CUDA streams or CPU threads.

        once per batch shape   record the operators; give them streams, longest remaining path first
        each step              replay them on those streams; all-reduce the gradients; step the optimizer

    Branches of a model are independent, and so are the input and weight gradients of a layer. In-place operators,
    random numbers and batch norm statistics keep their order. As with CUDA graphs, Python code in `forward` and in the
    loss runs only when it is recorded.

    Differs from the paper: PyTorch cannot be told which convolution algorithm to use, so only
    `geartrain.analyze_operators` selects them jointly. Data parallelism is our addition.

    Args:
        streams: number of CUDA streams, or of threads on a CPU, per worker.

    Costs the all-reduce of `ddp`, without overlap with backward. Recording holds all activations and their gradients
    at once. On a CPU each stream needs a core.

    Use it if kernels are too small to fill the device, as in an Inception network at a small batch size.
    `geartrain.analyze_operators` gives the bound on the gain.

    Example:
        >>> str(InterOp(streams=4))
        'inter_op:streams=4'
    """

    name = "inter_op"
    summary = "independent operators run at the same time, on CUDA streams or threads"
    paper = Paper(
        title="Brief Announcement: On the Limits of Parallelizing Convolutional Neural Networks on GPUs",
        authors="Behnam Pourghassemi, Chenghao Zhang, Joo Hwan Lee, Aparna Chandramowlishwaran",
        year=2020,
        venue="arXiv 2005.13823",
        section="abstract; the resource model and the scheduler are ours",
    )
    requirements = Requirements(modules=True, real_batches=True)
    on_resize = "equal"
    attach_unsupported_reason = "it records and replays forward and backward itself"

    streams: Annotated[int, Range(1, 64)] = 2

    def check_task(self, task: Task, num_workers: int) -> None:
        if isinstance(task, TimingOnlyTask):
            check_supports_meta(self)
        if task.autocast == torch.float16:
            raise StrategyError("inter_op computes gradients without the loss scale that float16 needs; use bfloat16")
        verify_replay_matches_eager(task)

    def bind(self, ctx: Context, task: Task) -> Worker:
        # Ordinary data parallelism then trains a copy of the task whose loss function replays the graph.
        scheduled = copy.copy(task)
        # The recorded operators already include the casts of autocast.
        vars(scheduled).update(batch_loss=MultiStreamLoss(ctx, task, self.streams), autocast=None)
        if ctx.num_workers == 1:
            return Single(num_microbatches=self.num_microbatches).bind_worker(ctx, scheduled)
        return DDP(num_microbatches=self.num_microbatches).bind_worker(ctx, scheduled)
