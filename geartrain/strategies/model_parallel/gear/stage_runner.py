"""Runs the model sections (gears) of one pipeline stage, in lockstep with the other stages (`mode=meshed`).

Micro-batch j has n_j samples, activations h_j and their gradient g_j. G accumulates the gradient of the weights w.

    one step of a stage with m micro-batches:
        for each window of micro-batches:                one window, or windows that end where gears update
            for j in window:  receive h_j, or take the inputs;  h_j <- f(h_j; w);  send it up
            for j in window:  receive g_j;  G += (n_j/N) * (dh_j/dw)^T g_j;  send the gradient of h_j down
                              w <- optimizer(w, G) if an update is due
        the top gear has windows of one micro-batch, and uses the loss instead of receiving g_j
        the top gear repeats all j `replay` times, without sending gradients

N is the number of samples between two updates of the gear.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.models.tracing.sequential_blocks import as_sequential
from geartrain.perf.workload.spec import Block
from geartrain.strategies.model_parallel.gear.planning import GearPlan
from geartrain.strategies.model_parallel.gear.section_trainer import (
    ForwardRecord,
    ModelSectionTrainer,
    StageBoundary,
    sample_range,
)
from geartrain.training.authoring import Batch, Batches, Context, StepResult, Task, Worker
from geartrain.training.core.backward import find_nonfinite_flag_param, first_element


@dataclass(frozen=True)
class GearLayout:
    """Describes how the model is split into separately trained sections (gears). Identical on every worker.

    Attributes:
        blocks: The model's blocks.
        dtype: Dtype of the activations between blocks.
        stash_weights: Whether backward uses the parameters of its forward pass, despite updates in between.
        max_lr_scale: Cap on a gear's learning rate multiplier, which is its number of micro-batches per update.
    """

    plan: GearPlan
    blocks: Sequence[Block]
    dtype: torch.dtype
    stash_weights: bool
    max_lr_scale: int

    def modules(self, gear: int) -> list[str]:
        """Return the submodule names of a model section (gear)."""
        return [name for index in self.plan.blocks[gear] for name in self.blocks[index].modules]

    def output_shape(self, gear: int) -> tuple[int, ...]:
        """Return the output shape of a model section (gear) for one sample."""
        return self.blocks[self.plan.blocks[gear][-1]].shape

    def lr_scale(self, gear: int) -> float:
        """Return the learning rate multiplier of a model section (gear)."""
        speed = self.plan.speeds[gear]
        return min(self.plan.num_microbatches / speed, self.max_lr_scale) if speed else 1.0


class StageRunner:
    """Holds the model sections (gears) that this worker trains, and connects them to adjacent pipeline stages.

    Attributes:
        model: The full model. Only this stage's blocks are kept up to date.
        gears: Indices of this stage's gears, bottom first. `trainers` has the same order.
        is_bottom, is_top: Whether this is the first or the last stage.
        needs_input_grad: For every gear of the model, whether any gear below it is trained.
    """

    def __init__(self, ctx: Context, task: Task, layout: GearLayout) -> None:
        plan = layout.plan
        self.ctx, self.task, self.layout, self.plan = ctx, task, layout, plan
        self.model = task.build_model(ctx.seed).to(ctx.device)
        self.nonfinite_flag = find_nonfinite_flag_param(self.model)
        stages = plan.stages
        self.index = next(k for k, gears in enumerate(stages) if ctx.rank in plan.workers[gears[0]])
        self.gears, self.workers = stages[self.index], plan.workers[stages[self.index][0]]
        self.is_bottom, self.is_top = self.index == 0, self.index == len(stages) - 1
        groups = [ctx.group(plan.workers[gears[0]]) for gears in stages if len(plan.workers[gears[0]]) > 1]
        group = next((candidate for candidate in groups if candidate is not None), None)
        modules = [as_sequential(self.model, layout.modules(gear)) for gear in range(len(plan.blocks))]
        self.trainers = [
            ModelSectionTrainer(
                task, self.model, modules[gear], speed=plan.speeds[gear], group=group, scale=layout.lr_scale(gear)
            )
            for gear in self.gears
        ]
        trained = [
            bool(speed) and any(p.requires_grad for p in module.parameters())
            for speed, module in zip(plan.speeds, modules, strict=True)
        ]
        self.needs_input_grad = [any(trained[:gear]) for gear in range(len(trained) + 1)]
        self._owned = [[*module.parameters(), *module.buffers()] for module in modules]

    def make_boundary(self, *, below: bool) -> StageBoundary | None:
        """Create the channel to the previous (`below`) or next pipeline stage, or return None if there is none."""
        if self.is_bottom if below else self.is_top:
            return None
        other = self.plan.workers[self.gears[0] - 1 if below else self.gears[-1] + 1]
        shape = self.layout.output_shape(self.gears[0] - 1 if below else self.gears[-1])
        return StageBoundary(self.ctx, self.workers, other, shape, self.layout.dtype, below=below)

    def loss(self, module: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        """Return the task's loss, computed by the last model section."""
        return self.task.compute_loss(module, Batch.pair(inputs, targets, 1.0)).mean

    @torch.no_grad()
    def gather_full_model(self) -> None:
        """Broadcast each model section's parameters and buffers from its first worker to all workers."""
        if self.ctx.num_workers == 1:
            return
        for gear, owned in enumerate(self._owned):
            root = self.plan.workers[gear][0]
            # The gear's other workers already have these values. Do not overwrite tensors that autograd may still need.
            discard = gear in self.gears and self.ctx.rank != root
            for tensor in owned:
                target = torch.empty_like(tensor) if discard else tensor.detach()
                dist.broadcast(target, group=self.ctx.workers, group_src=root)

    @torch.no_grad()
    def propagate_nonfinite(self) -> None:
        """If this stage has seen a non-finite loss, write NaN to the parameter element that the trainer monitors."""
        if self.is_top:
            return
        for trainer in self.trainers:
            flag = trainer.nonfinite_value
            if flag is not None:
                first_element(self.nonfinite_flag).add_(flag)

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "gears": [trainer.state_dict() for trainer in self.trainers]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        for trainer, saved in zip(self.trainers, state["gears"], strict=True):
            trainer.load_state_dict(saved)


@dataclass(frozen=True)
class GearMicrobatch:
    """Position of one micro-batch in the global batch.

    Attributes:
        first_sample, num_samples: Index of its first sample, and its number of samples.
        local_sample_range: This worker's samples, relative to `first_sample`.
    """

    first_sample: int
    num_samples: int
    local_sample_range: range

    def local_rows(self, tensor: Tensor) -> Tensor:
        """Return this worker's rows of the micro-batch from a tensor of the global batch."""
        return tensor[
            self.first_sample + self.local_sample_range.start : self.first_sample + self.local_sample_range.stop
        ]


def make_microbatches(samples: int, stage: StageRunner) -> list[GearMicrobatch]:
    """Split a batch of `samples` samples into the micro-batches of one pipeline step.

    Their number is the highest number of optimizer updates per step of any model section, but at most `samples`.
    """
    count = min(stage.plan.num_microbatches, samples)
    sizes = [len(sample_range(samples, range(count), microbatch)) for microbatch in range(count)]
    begins = [0, *accumulate(sizes)]
    return [
        GearMicrobatch(begin, size, sample_range(size, stage.workers, stage.ctx.rank))
        for begin, size in zip(begins, sizes, strict=False)
    ]


class SyncGearWorker(Worker):
    """Trains a pipeline stage's model sections in lockstep with the adjacent stages (`mode=meshed`)."""

    def __init__(self, ctx: Context, task: Task, layout: GearLayout) -> None:
        self._stage = stage = StageRunner(ctx, task, layout)
        self.model = stage.model
        self._up, self._down = stage.make_boundary(below=False), stage.make_boundary(below=True)
        self._records: dict[int, list[ForwardRecord]] = {}

    def step(self, batches: Batches) -> StepResult:
        stage = self._stage
        batch = batches.take().to(stage.ctx.device)
        microbatches = make_microbatches(batch.num_samples, stage)
        before = [trainer.version for trainer in stage.trainers]
        if self._down:
            for number, microbatch in enumerate(microbatches):
                self._down.post_receives(number, microbatch.num_samples)
        losses = []
        for begin, end in self._in_flight_microbatch_ranges(len(microbatches)):
            for number in range(begin, end):
                self._forward(number, microbatches[number], batch)
            for number in range(begin, end):
                losses.append(self._backward(number, microbatches))
        for _ in range(stage.plan.replay if stage.is_top else 0):
            self._replay_activations(microbatches, batch)
        self._records.clear()
        for trainer in stage.trainers:
            trainer.advance_schedule()
        for boundary in (self._up, self._down):
            if boundary:
                boundary.end_step()
        stage.propagate_nonfinite()
        updates = max(trainer.version - old for trainer, old in zip(stage.trainers, before, strict=True))
        return self._step_result(microbatches, losses, updates)

    def _step_result(
        self, microbatches: Sequence[GearMicrobatch], losses: Sequence[Tensor | None], updates: int
    ) -> StepResult:
        stage = self._stage
        if not stage.is_top:
            return StepResult(None, 0, updates)
        samples = sum(len(microbatch.local_sample_range) for microbatch in microbatches)
        if stage.ctx.uses_meta_tensors or not samples:
            return StepResult(None, samples, updates)
        mean = sum(
            loss.item() * (len(microbatch.local_sample_range) / samples)
            for microbatch, loss in zip(microbatches, losses, strict=True)
            if loss is not None
        )
        return StepResult(mean, samples, updates)

    def _in_flight_microbatch_ranges(self, count: int) -> list[tuple[int, int]]:
        """Return the ranges of micro-batches that all run forward before any of them runs backward.

        Unless old weights are stashed for backward, a range ends at every optimizer update of this or an earlier stage.
        """
        stage, plan = self._stage, self._stage.plan
        if stage.is_top:
            ends = set(range(1, count))
        elif stage.layout.stash_weights:
            ends = set()
        else:
            ends = {end for gear in range(stage.gears[-1] + 1) for end in plan.update_points(gear, count)}
        return list(pairwise(sorted({0, *ends, count})))

    def _forward(self, number: int, microbatch: GearMicrobatch, batch: Batch) -> None:
        stage = self._stage
        inputs = self._stage_input(number, microbatch, batch)
        records = []
        for gear, trainer in zip(stage.gears, stage.trainers, strict=True) if microbatch.local_sample_range else ():
            last = stage.is_top and gear == stage.gears[-1]
            # Only gears that update several times per window need stashing; top windows hold one micro-batch.
            stash = stage.layout.stash_weights and not stage.is_top and stage.plan.speeds[gear] > 1
            record = trainer.forward(
                inputs,
                needs_input_grad=stage.needs_input_grad[gear],
                stash=stash,
                **({"compute": partial(stage.loss, targets=microbatch.local_rows(batch.targets))} if last else {}),
            )
            records.append(record)
            inputs = record.output.detach()
        self._records[number] = records
        if self._up:
            if records:
                self._up.send(number, inputs, microbatch.num_samples)
            if stage.needs_input_grad[stage.gears[-1] + 1]:
                self._up.post_receives(number, microbatch.num_samples)

    def _stage_input(self, number: int, microbatch: GearMicrobatch, batch: Batch) -> Tensor:
        """Return the stage's input: activations from the stage below, or the batch's inputs."""
        if self._down:
            return self._down.receive(number)[0]
        return microbatch.local_rows(batch.inputs)

    def _backward(self, number: int, microbatches: Sequence[GearMicrobatch]) -> Tensor | None:
        """Run backward through this pipeline stage. The last stage returns the mean loss of its local samples."""
        stage, records, count = self._stage, self._records[number], microbatches[number].num_samples
        loss, gradient, flags = None, None, list[Tensor]()
        if stage.is_top and records:
            loss = records[-1].output.detach()
            flags = [loss - loss]
            gradient = torch.full_like(loss, len(microbatches[number].local_sample_range) / count)
        elif self._up and stage.needs_input_grad[stage.gears[-1] + 1]:
            gradient, flag_elements = self._up.receive(number)
            flags = [element - element for element in flag_elements]
        for gear, trainer in reversed(list(zip(stage.gears, stage.trainers, strict=True))):
            if gradient is not None and records:
                record = records[gear - stage.gears[0]]
                gradient = self._backward_model_section(
                    gear, trainer, record, gradient, count / self._samples_in_optimizer_step(gear, number, microbatches)
                )
            for flag in flags:
                trainer.flag_nonfinite(flag)
        if self._down and stage.needs_input_grad[stage.gears[0]] and gradient is not None and records:
            for flag in flags:
                gradient.view(-1)[0] += flag
            self._down.send(number, gradient, count)
        # Update only after sending, so that lower gears do not wait for the update.
        for gear, trainer in zip(stage.gears, stage.trainers, strict=True):
            if number + 1 in stage.plan.update_points(gear, len(microbatches)):
                trainer.update()
        return loss

    def _backward_model_section(
        self, gear: int, trainer: ModelSectionTrainer, record: ForwardRecord, gradient: Tensor, weight: float
    ) -> Tensor | None:
        """Run a model section's backward scaled by `weight`, and return the unscaled input gradient."""
        input_grad = trainer.backward(record, gradient if weight == 1 else gradient * weight)
        return input_grad if input_grad is None or weight == 1 else input_grad / weight

    def _samples_in_optimizer_step(self, gear: int, number: int, microbatches: Sequence[GearMicrobatch]) -> int:
        """Return how many samples contribute to the model section's optimizer step that covers micro-batch `number`."""
        due = self._stage.plan.update_points(gear, len(microbatches))
        if not due:
            return microbatches[number].num_samples
        ends = sorted({0, *due, len(microbatches)})
        begin, end = next((a, b) for a, b in pairwise(ends) if a <= number < b)
        return sum(microbatch.num_samples for microbatch in microbatches[begin:end])

    def _replay_activations(self, microbatches: Sequence[GearMicrobatch], batch: Batch) -> None:
        """Train the last model section once more on this step's stored activations."""
        stage = self._stage
        gear, trainer = stage.gears[-1], stage.trainers[-1]
        for number, microbatch in enumerate(microbatches):
            if microbatch.local_sample_range:
                compute = partial(stage.loss, targets=microbatch.local_rows(batch.targets))
                record = trainer.forward(self._records[number][-1].input, needs_input_grad=False, compute=compute)
                loss = record.output.detach()
                weight = len(microbatch.local_sample_range) / self._samples_in_optimizer_step(
                    gear, number, microbatches
                )
                trainer.backward(record, torch.full_like(loss, weight))
                trainer.flag_nonfinite(loss - loss)
            if number + 1 in stage.plan.update_points(gear, len(microbatches)):
                trainer.update()

    def state_dict(self) -> dict[str, Any]:
        return self._stage.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._stage.load_state_dict(state)

    def apply_pending_updates(self) -> None:
        self._stage.gather_full_model()

    def finish(self) -> None:
        for boundary in (self._up, self._down):
            if boundary:
                boundary.flush()
        self._stage.gather_full_model()

    def close(self) -> None:
        for trainer in self._stage.trainers:
            trainer.close()
