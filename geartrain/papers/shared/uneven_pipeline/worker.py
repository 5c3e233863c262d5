"""Workers that train one stage of a pipeline with unevenly replicated stages."""

from __future__ import annotations

from abc import abstractmethod
from collections import defaultdict
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from geartrain.comm.collectives.p2p import wait_all
from geartrain.common.compute_accounting import untimed
from geartrain.common.seeding import derive_seed
from geartrain.core.context import Context
from geartrain.core.deferred_read import DeferredRead
from geartrain.core.gradients.bucket_plan import DEFAULT_BUCKET_SIZE
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.optim.shardability import check_optimizer_shardable
from geartrain.core.task.batch import Batches
from geartrain.core.task.definition import Task
from geartrain.core.worker import ParameterAccess, StepResult, Worker
from geartrain.papers.shared.uneven_pipeline.executor import (
    LOSS_SUMS_SPEC,
    PipelineRankResources,
    PipelineStepExecutor,
)
from geartrain.papers.shared.uneven_pipeline.gradient_sync import LossSums, ReplicatedParameters
from geartrain.papers.shared.uneven_pipeline.pass_order import Pass, merge_stage_orders
from geartrain.papers.shared.uneven_pipeline.stage_model import SimulatedStageModel, StageModel
from geartrain.papers.shared.uneven_pipeline.stage_plan import PipelineChunkPlacement
from geartrain.simulator.models.workload_cache import cached_task_workload
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies.model_parallel.execution.pipeline_state_dict import load_stage_state_dict, stage_state_dict
from geartrain.strategies.model_parallel.layout.pipeline_schedules import PipelineScheduleTable

if TYPE_CHECKING:
    from geartrain.strategies.model_parallel.execution.full_model import FullModelGatherer

_UNPLANNED_NOTE = "without traced costs, the model is split by parameter count"
_NO_REBATCH_NOTE = (
    "activations of different replicas cannot be concatenated for this task, so stages run them in separate passes; "
    "the analytical model ignores this"
)


class StageWorker(Worker):
    """Base class of workers that hold one pipeline stage. Subclasses order the passes and update the weights."""

    parameter_access = ParameterAccess(attributes=True)
    evaluates_averaged_weights = True
    can_defer_reads = True

    @untimed()
    def __init__(self, ctx: Context, task: Task, layout: PipelineChunkPlacement) -> None:
        self._ctx = ctx
        self._stage: StageModel
        self._full_model: FullModelGatherer | None = None
        if ctx.uses_meta_tensors:
            if isinstance(task, TimingOnlyTask):
                workload = task.workload
            else:
                workload = cached_task_workload(task)
            self._stage = SimulatedStageModel(workload, layout)
        else:
            # Import lazily: these load FSDP, which is slow, and timing-only runs do not need it.
            from geartrain.papers.shared.uneven_pipeline.task_stage_model import TaskStageModel
            from geartrain.strategies.model_parallel.execution import full_model

            self._stage = TaskStageModel(ctx, task, layout)
            self._full_model = full_model.FullModelGatherer(
                ctx,
                task,
                self._stage.named_state_tensors,
                self._stage.gather_tensor,
                ctx.workers,
                self._stage.holds_tensor,
                self._stage.pipeline_ranks,
                self,
            )
        self.model = self._stage.model
        self._pipeline = PipelineRankResources(ctx, self._stage)
        self._num_batches = 0
        self._counts_items: bool | None = None
        self.distributed_metrics: dict[str, float] | None = None
        if len(layout.ranks) > 1 and not layout.split_points:
            self.notes += (_UNPLANNED_NOTE,)
        if not self._stage.can_rebatch:
            self.notes += (_NO_REBATCH_NOTE,)

    def _begin_step(self, batches: Batches, num_microbatches: int) -> PipelineStepExecutor:
        """Load the next global batch, and start receiving its activations."""
        self.model = self._stage.model  # `gather_full_model` may have replaced it
        self._num_batches += 1
        seed = derive_seed(self._ctx.seed, 0, f"batch {self._num_batches}") % 2**62
        batch = batches.take()
        pass_order = []
        if self._pipeline.uses_nccl:
            passes_by_stage = self._passes_by_stage(min(num_microbatches, batch.num_samples))
            pass_order = merge_stage_orders(passes_by_stage, len(self._stage.layout.ranks))
        return PipelineStepExecutor(self._pipeline, batch, num_microbatches, seed, self._num_batches, pass_order)

    @abstractmethod
    def _passes_by_stage(self, num_microbatches: int) -> list[list[Pass]]:
        """Return the passes that each stage runs in a step, in order."""

    def _step_result(self, step: PipelineStepExecutor, sums: LossSums, loss_scale: float) -> StepResult:
        """Report the global batch's loss, weighted by this rank's share of the samples."""
        samples = step.num_local_samples
        values = {}
        if self._stage.task.autocast == torch.float16:
            values["loss_scale"] = loss_scale
        if self.defers_reads and self._counts_items is not None and isinstance(sums.values, Tensor):
            mean = sums.values[0] / torch.where(sums.values[1] > 0, sums.values[1], 1)
            count = DeferredRead(sums.values[2] * (samples / step.batch_size)) if self._counts_items else None
            return StepResult(None, samples, items=count, values=values, deferred_loss=DeferredRead(mean))
        if self._ctx.uses_meta_tensors:
            return StepResult(None, samples, values=values)
        weighted_loss, weight, items = sums.read()
        if not weight:  # a batch without labels must not count as one with a loss of 0
            return StepResult(0.0, samples, items=0.0, values=values)
        self._counts_items = items > 0
        return StepResult(
            weighted_loss / weight, samples, items=items * samples / step.batch_size or None, values=values
        )

    @property
    def nonfinite_flag_param(self) -> Tensor:
        return torch.zeros(1)  # every worker receives the loss itself

    def gather_full_model(self) -> None:
        if self._full_model:
            self.model = self._full_model.gather()

    def prepare_evaluation(self) -> None:
        if self._full_model:
            self.distributed_metrics = self._full_model.evaluate(self.averaged_weights, serves_rank_zero=True)

    def evaluation_model(self) -> AbstractContextManager[nn.Module]:
        if self._full_model:
            return self._full_model.model_on_rank_zero()
        return super().evaluation_model()

    def _holds_tensor(self, name: str) -> bool:
        return any(chunk in self._pipeline.chunks for chunk in self._stage.chunks_of[name])

    def model_state_dict(self) -> dict[str, Any]:
        return stage_state_dict(self._stage.model, self._holds_tensor)

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model_state_dict(), "num_batches": self._num_batches}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        load_stage_state_dict(self._stage.model, self._holds_tensor, state["model"])
        self._num_batches = state["num_batches"]

    def close(self) -> None:
        self._stage.close()


class SynchronousStageWorker(StageWorker):
    """Runs a pipeline schedule and then one optimizer step, which equals that of one process on the global batch."""

    def __init__(self, ctx: Context, task: Task, layout: PipelineChunkPlacement, table: PipelineScheduleTable) -> None:
        super().__init__(ctx, task, layout)
        self._table = table
        self._idle_ranks = [rank for rank in range(ctx.num_workers) if not layout.local_chunks(rank)]
        by_ranks = defaultdict[tuple[int, ...], list[nn.Parameter]](list)
        for chunks, parameters in self._stage.parameters_by_chunks().items():
            by_ranks[layout.ranks_running_chunks(chunks)] += parameters
        # Every worker creates every group, because that creates process groups.
        groups = []
        for ranks, parameters in by_ranks.items():
            # Tied weights get their last gradients in different passes, so they do not overlap.
            bucket_size = DEFAULT_BUCKET_SIZE if ranks in layout.ranks else None
            groups.append(ReplicatedParameters(ctx, parameters, ranks, bucket_size))
        self._parameter_groups = [group for group in groups if ctx.rank in group.ranks]

        local_parameters: list[nn.Parameter] = []
        copies: list[nn.Parameter] = []  # the gradient norm counts each parameter on its first rank only
        for group in self._parameter_groups:
            local_parameters += group.parameters
            if ctx.rank != group.ranks[0]:
                copies += group.parameters
        self._optimizer = OptimizerStep(self._stage.task, self.model, norm_group=ctx.workers, norm_exclude=copies)
        if ctx.num_workers > 1:  # large models are not checked before the launch
            check_optimizer_shardable(self._optimizer.optimizer, "tensor", "a pipeline")
        self._optimizer.replace_parameters({parameter: [parameter] for parameter in local_parameters})

    def step(self, batches: Batches) -> StepResult:
        step = self._begin_step(batches, self._table.num_microbatches)
        sums = LossSums()
        if self._pipeline.chunks:
            sums = self._compute_gradients(step)
        sums = self._share_loss_with_idle_ranks(sums)
        self._optimizer.normalize_gradients(sums.gradient_divisor(1.0))
        self._optimizer.step()
        self._optimizer.zero_grad()
        step.wait_for_sends()
        return self._step_result(step, sums, self._optimizer.loss_scale)

    def _passes_by_stage(self, num_microbatches: int) -> list[list[Pass]]:
        passes_by_stage = []
        for ops in self._table.ops_by_stage:
            passes = [Pass(kind == "F", chunk, microbatch) for kind, chunk, microbatch in ops]
            passes_by_stage.append([current for current in passes if current.microbatch < num_microbatches])
        return passes_by_stage

    def _compute_gradients(self, step: PipelineStepExecutor) -> LossSums:
        """Run this stage's passes, all-reduce the gradients, and return the loss of the global batch."""
        stage = self._pipeline.chunks[0]
        stage_parameters, *tied_groups = self._parameter_groups
        sums = LossSums()
        # The batch may be too small for all micro-batches.
        ops = [op for op in self._table.ops_by_stage[stage] if op.microbatch < len(step.microbatches)]
        loss_scale = self._optimizer.loss_scale
        for op in ops:
            if op.kind == "F":
                step.forward(op.chunk, op.microbatch)
            elif op == ops[-1]:
                overlap = stage_parameters.reduce_during_backward
                sums += step.backward(op.chunk, op.microbatch, loss_scale, overlap)
            else:
                sums += step.backward(op.chunk, op.microbatch, loss_scale)
        sums = stage_parameters.all_reduce_gradients(sums)
        for tied_parameters in tied_groups:
            tied_parameters.all_reduce_gradients(LossSums())
        return sums

    def _share_loss_with_idle_ranks(self, sums: LossSums) -> LossSums:
        """Send the loss to idle ranks outside the pipeline, so that they stay in step and stop if it is not finite."""
        channel = self._pipeline.activation_channel
        source = self._stage.layout.ranks[0][0]
        if self._ctx.rank in self._idle_ranks:
            wait = channel.post_receive([LOSS_SUMS_SPEC], source, tag=0)
            return LossSums.from_tensor(wait()[0])
        if self._ctx.rank == source and self._idle_ranks:
            message = [sums.to_tensor(self._ctx.device)]
            sends = []
            for rank in self._idle_ranks:
                sends += channel.send(message, rank, tag=0)
            wait_all(sends)
        return sums

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "optimizer": self._optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._optimizer.load_state_dict(state["optimizer"])
