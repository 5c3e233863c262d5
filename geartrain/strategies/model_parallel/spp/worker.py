"""The `spp` worker, which trains one pipeline stage by executing a schedule table."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.distributed.collectives.p2p import post_recv, post_send, wait_all
from geartrain.distributed.parallel.uneven_pipeline.executor import ScheduleExecutor
from geartrain.distributed.parallel.uneven_pipeline.sequential_task_check import example_loss
from geartrain.distributed.parallel.uneven_pipeline.stage_plan import StagePlan
from geartrain.models.tracing.sequential_blocks import as_sequential
from geartrain.models.tracing.tracer import task_blocks
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.perf.graph.pipeline_schedules import ScheduleTable
from geartrain.perf.workload.pipeline_chunks import merge_tied_blocks
from geartrain.training.authoring import Batch, Batches, Context, StepResult, StrategyError, Task, Worker
from geartrain.training.core.backward import find_nonfinite_flag_param, first_element
from geartrain.training.core.buckets import is_gradient_unused, trainable_parameters
from geartrain.training.core.optimizer_step import OptimizerStep


class SPPWorker(Worker):
    """Trains one pipeline stage. It holds the full model, but keeps only its own stage's weights up to date.

    Args:
        ctx, task: As in `Strategy.bind`.
        plan_for: Returns the plan, given the number of blocks in the model.
        table: The schedule of forward and backward passes.
    """

    def __init__(self, ctx: Context, task: Task, plan_for: Callable[[int], StagePlan], table: ScheduleTable) -> None:
        self._ctx, self._task = ctx, task
        self.model = task.build_model(ctx.seed).to(ctx.device)
        self._nonfinite_flag = find_nonfinite_flag_param(self.model)
        with uncharged():
            blocks = merge_tied_blocks(task_blocks(task, self.model))
        if not blocks:
            raise StrategyError(
                f"spp cuts models that are modules one after another, and {task.name} does more between its blocks.\n"
                "  use pipeline, which cuts models as they are written"
            )
        self._plan = plan = plan_for(len(blocks))
        chunks = [as_sequential(self.model, [name for k in span for name in blocks[k].modules]) for span in plan.chunks]
        self._chunks = chunks
        self._stage = plan.stage_of(ctx.rank)
        self._idle = plan.idle_ranks(ctx.num_workers)
        p2p_group = ctx.group(range(ctx.num_workers)) if ctx.num_workers > 1 else ctx.workers
        assert p2p_group is not None, "every worker is in it"
        self._p2p_group = p2p_group
        groups = [ctx.group(stage.ranks) if len(stage.ranks) > 1 else None for stage in plan.stages]
        self._replicas = None if self._stage is None else groups[self._stage]
        self._stage_parameters = (
            []
            if self._stage is None
            else [p for chunk in self._local_model_chunks() for p in trainable_parameters(chunk)]
        )
        self._optimizer = self._build_optimizer()
        self._counts_items, self._loss_weight = _loss_returns_item_count(task), 0.0
        self._check_dtypes()
        self._interpreter: ScheduleExecutor | None = None
        if self._stage is not None:
            local_chunks = {chunk: chunks[chunk] for chunk in range(self._stage, len(chunks), len(plan.stages))}
            output_blocks = [blocks[span[-1]] for span in plan.chunks]
            self._interpreter = ScheduleExecutor(
                ctx,
                plan,
                table,
                local_chunks,
                output_blocks,
                self._loss,
                p2p_group,
            )

    def _build_optimizer(self) -> OptimizerStep:
        is_first_replica = any(stage.ranks[0] == self._ctx.rank for stage in self._plan.stages)
        duplicates = () if is_first_replica else self._stage_parameters
        optimizer = OptimizerStep(self._task, self.model, norm_group=self._ctx.workers, norm_exclude=duplicates)
        optimizer.replace_parameters({p: [p] for p in self._stage_parameters})
        return optimizer

    def _loss(self, chunk: nn.Module, batch: Batch) -> Tensor:
        """Return the loss per sample, because the schedule weights micro-batches by their samples."""
        loss = self._task.compute_loss(chunk, batch)
        self._loss_weight += loss.weight
        return loss.mean if loss.items is None else loss.mean * (loss.items / batch.num_samples)

    def _update(self) -> float:
        """Normalize the gradients and step the optimizer. Call on all workers.

        Returns the divisor: the global batch's mean number of loss terms, such as tokens, per sample.
        """
        items_per_sample = 1.0
        if self._counts_items:
            total = torch.tensor([self._loss_weight], device=self._ctx.device)
            dist.all_reduce(total, group=self._ctx.workers)
            items_per_sample = 1.0 if self._ctx.uses_meta_tensors else total.item() or 1.0
        self._loss_weight = 0.0
        self._optimizer.normalize_gradients(items_per_sample)
        self._optimizer.step()
        return items_per_sample

    def _local_model_chunks(self) -> list[nn.Module]:
        assert self._stage is not None, "only a worker with a stage has pieces"
        return self._chunks[self._stage :: len(self._plan.stages)]

    def _check_dtypes(self) -> None:
        if self._replicas is not None and len({p.dtype for p in self._stage_parameters}) > 1:
            raise StrategyError("replicas of a stage sum gradients of one type; here are several.\n  replicate=false")

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take().to(self._ctx.device)
        if self._interpreter is None:
            self._update()
            self._set_nonfinite_flag(self._wait_for_step_end())
            return StepResult(None, 0)
        self._optimizer.zero_grad()
        outcome = self._interpreter.run(batch)
        nonfinite_flag = outcome.loss - outcome.loss  # 0, or NaN where the loss is NaN or infinite
        if self._replicas is not None:
            nonfinite_flag = self._all_reduce_gradients(nonfinite_flag, self._replicas)
        items_per_sample = self._update()
        self._notify_idle_workers(nonfinite_flag)
        self._interpreter.wait_for_sends()
        self._set_nonfinite_flag(nonfinite_flag)
        return StepResult(
            None if self._ctx.uses_meta_tensors else outcome.loss.item() / items_per_sample, outcome.samples
        )

    def _all_reduce_gradients(self, nonfinite_flag: Tensor, group: dist.ProcessGroup) -> Tensor:
        """All-reduce the gradients and the non-finite flag over the stage's replicas. Return the flag."""
        dtype = self._stage_parameters[0].dtype if self._stage_parameters else nonfinite_flag.dtype
        chunks = [(torch.full_like(p, -0.0) if p.grad is None else p.grad).reshape(-1) for p in self._stage_parameters]
        flat = torch.cat([*chunks, nonfinite_flag.view(1).to(dtype)])
        dist.all_reduce(flat, group=group)
        begin = 0
        for p in self._stage_parameters:
            reduced = flat[begin : begin + p.numel()].view_as(p)
            if p.grad is not None:
                p.grad.copy_(reduced)
            elif not reduced.is_meta and not is_gradient_unused(reduced):  # another replica used it
                p.grad = reduced
            begin += p.numel()
        return flat[-1]

    def _notify_idle_workers(self, nonfinite_flag: Tensor) -> None:
        """On the pipeline's first worker, notify the workers without a stage that the step has ended."""
        if self._idle and self._ctx.rank == self._plan.stages[0].ranks[0]:
            message = nonfinite_flag.to(self._nonfinite_flag.dtype).view(1)
            wait_all(
                work for rank in self._idle for work in post_send(message, rank, self._p2p_group, tag=_STEP_END_TAG)
            )

    def _wait_for_step_end(self) -> Tensor:
        message = torch.empty(1, dtype=self._nonfinite_flag.dtype, device=self._ctx.device)
        wait_all(post_recv(message, self._plan.stages[0].ranks[0], self._p2p_group, tag=_STEP_END_TAG))
        return message[0]

    @torch.no_grad()
    def _set_nonfinite_flag(self, nonfinite_flag: Tensor) -> None:
        """Signal a non-finite loss by adding NaN (otherwise 0) to the parameter element that the trainer monitors."""
        first_element(self._nonfinite_flag).view(1).add_(nonfinite_flag)

    # --- the whole model --------------------------------------------------------------------------------------------

    def apply_pending_updates(self) -> None:
        self._broadcast_stages()

    def finish(self) -> None:
        self._broadcast_stages()

    def _broadcast_stages(self) -> None:
        """Broadcast each stage's parameters and buffers from its first worker."""
        if self._ctx.num_workers == 1:
            return
        with uncharged(), torch.no_grad():
            for chunk, module in enumerate(self._chunks):
                for tensor in _trainable_parameters_and_buffers(module):
                    dist.broadcast(tensor, group=self._ctx.workers, group_src=self._plan.ranks_of(chunk)[0])

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "optimizer": self._optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])

    def close(self) -> None:
        for parameter in self._stage_parameters:
            parameter.grad = None


_STEP_END_TAG = 2**20
"""Tag of the end-of-step message, larger than all micro-batch tags."""


def _trainable_parameters_and_buffers(module: nn.Module) -> Iterator[Tensor]:
    """Yield each trainable parameter and buffer of a model chunk once."""
    yield from (p.detach() for p in trainable_parameters(module))
    yield from module.buffers()


def _loss_returns_item_count(task: Task) -> bool:
    """Return whether the task's loss also reports how many items, such as tokens, it averages over.

    This runs an example batch, because during training only the last pipeline stage sees the loss.
    """
    with uncharged():
        model = task.build_model(0).eval()
        return example_loss(task, model, task.example_batch(2).to(next(model.parameters()).device)).items is not None
