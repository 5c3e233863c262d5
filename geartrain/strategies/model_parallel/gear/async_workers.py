"""Workers for an asynchronous two-stage pipeline (gear training with `mode=free`), one worker per stage.

A is the first (bottom) model section and B the last (top). h are activations, g their gradients, w weights and s
updates per step. Q is `max_in_flight` and tau is `max_staleness`.

    bottom A:   while fewer than Q micro-batches are in flight:  send (number, u_A, h)
                reply with a gradient:  backward, at the stashed or the current w_A;  update if one is due
                reply without one:      the micro-batch is dropped
    top B:      take the newest unseen message; while there is none, replay up to `replay` random buffered ones
                u_A(now) - u_A(message) > tau:  answer without a gradient;   else train, answer (number, u_B, g)

u counts updates, and u_A(now) is the newest version that B has seen. Each message gets exactly one reply, which returns
its flow-control credit. The mailbox therefore never holds more than Q messages and cannot overflow.

The ratio u_B/u_A is kept within [R/2, 2R], with R = s_B/s_A. B stops replaying if another update would exceed 2R. The
lower bound needs no check, because each update of A needs gradients on which B has trained.

Each gear counts steps separately: m messages sent by A, or m answered by B. B may process messages from A's later steps
early. Each message has a 24-byte header and is padded to the maximum length.

Before saving a checkpoint, A receives and applies the replies in flight, so the run continues exactly like one resumed
from it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.collectives.p2p import post_send, wait_all
from geartrain.strategies.model_parallel.gear.section_trainer import ForwardRecord, ModelSectionTrainer
from geartrain.strategies.model_parallel.gear.stage_runner import (
    GearLayout,
    GearMicrobatch,
    StageRunner,
    make_microbatches,
)
from geartrain.training.authoring import Batches, Context, StepResult, Task, Worker
from geartrain.training.core.context import Receiver

_HEADER_BYTES = 24  # three int64 values
_STATUS_MICROBATCH_DROPPED, _STATUS_MICROBATCH_TRAINED = 0, 1


@dataclass(frozen=True, kw_only=True)
class AsyncGearLimits:
    """Limits on how far the two stages of an asynchronous pipeline may run apart.

    Attributes:
        max_staleness: Maximum age of the activations that are trained on, in optimizer updates of the first stage.
        max_in_flight: Maximum number of micro-batches in flight; also the size of the replay buffer.
        replay: Maximum number of stored micro-batches that the last stage retrains on while it waits for a new one.
    """

    max_staleness: int
    max_in_flight: int
    replay: int


class _InterStageChannel:
    """Exchanges fixed-size activation and gradient messages between the two stages of an asynchronous pipeline.

    Args:
        up, down: Process groups for activations and for gradients.
        rows: Maximum number of samples per message.
    """

    def __init__(self, stage: StageRunner, up: dist.ProcessGroup, down: dist.ProcessGroup, rows: int) -> None:
        ctx, gear = stage.ctx, 0
        self._shape = (rows, *stage.layout.output_shape(gear))
        self._dtype = stage.layout.dtype
        self._like = torch.empty(self._shape, dtype=self._dtype, device=ctx.device)
        size = _HEADER_BYTES + self._like.numel() * self._like.element_size()
        self._out, incoming = (up, down) if stage.is_bottom else (down, up)
        self._other = 1 if stage.is_bottom else 0
        buffer = torch.empty(size, dtype=torch.uint8, device=ctx.device)
        self._receiver: Receiver = ctx.receiver(buffer, incoming, self._other)
        self._works: list[dist.Work] = []

    def send(self, number: int, version: int, status: int, rows: Tensor | None) -> None:
        """Start sending a micro-batch's activations or gradients `rows` to the other pipeline stage.

        The header holds the micro-batch number, the sender's weight version and a status code. The body is zero-padded
        to a fixed size, and is all zeros if `rows` is None.
        """
        body = torch.zeros_like(self._like)
        if rows is not None:
            body[: len(rows)] = rows
        header = torch.tensor([number, version, status], dtype=torch.int64, device=body.device)
        message = torch.cat([header.view(torch.uint8), body.view(-1).view(torch.uint8)])
        self._works += post_send(message, self._other, self._out)

    def ready(self) -> bool:
        return self._receiver.ready()

    def get(self) -> tuple[int, int, int, Tensor]:
        """Wait for a message from the other pipeline stage.

        Returns (micro-batch number, sender's weight version, status code, zero-padded activations or gradients).
        """
        tensor = self._receiver.get().tensor
        number, version, status = tensor[:_HEADER_BYTES].view(torch.int64).tolist()
        # Copy, because the bytes after the header may not be aligned for the dtype.
        return number, version, status, tensor[_HEADER_BYTES:].clone().view(self._dtype).view(self._shape)

    def flush(self) -> None:
        """Wait until all sends have completed."""
        wait_all(self._works)
        self._works.clear()


class _OptimizerStepCounter:
    """Counts micro-batches to spread a model section's `speed` optimizer updates evenly over a training step.

    Update u follows micro-batch floor(u * num_microbatches / speed).

    Attributes:
        accumulated_weight: Total weight of the micro-batches since the last update.
    """

    def __init__(self, speed: int) -> None:
        self._speed, self._num_microbatches, self._largest = speed, 1, 1
        self.count, self.num_updates, self.accumulated_weight = 0, 0, 0.0

    def set_microbatches(self, microbatches: Sequence[GearMicrobatch]) -> None:
        """Set the number and the largest size of the micro-batches in a step."""
        self._num_microbatches, self._largest = len(microbatches), microbatches[0].num_samples

    def microbatch_weight(self, samples: int) -> float:
        """Return a micro-batch's weight in the mean gradient: its size divided by the largest micro-batch size."""
        return samples / self._largest

    def count_microbatch(self, samples: int) -> bool:
        """Count a micro-batch and return whether an update is due."""
        self.count, self.accumulated_weight = self.count + 1, self.accumulated_weight + self.microbatch_weight(samples)
        speed = min(self._speed, self._num_microbatches)
        due = speed > 0 and (self.num_updates + 1) * self._num_microbatches // speed <= self.count
        self.num_updates += due
        return due

    def state_dict(self) -> tuple[int, int, float]:
        return self.count, self.num_updates, self.accumulated_weight

    def load_state_dict(self, state: tuple[int, int, float]) -> None:
        self.count, self.num_updates, self.accumulated_weight = state


class AsyncFirstStageWorker(Worker):
    """Trains the first model section: sends activations and applies the gradients as they come back."""

    def __init__(self, ctx: Context, task: Task, layout: GearLayout, limits: AsyncGearLimits) -> None:
        self._stage, self._limits, self._groups = StageRunner(ctx, task, layout), limits, _make_process_groups(ctx)
        self.model, (self._trainer,) = self._stage.model, self._stage.trainers
        self._counter = _OptimizerStepCounter(layout.plan.speeds[0])
        self._channel: _InterStageChannel | None = None
        self._in_flight: dict[int, tuple[ForwardRecord, int, int]] = {}
        self._number, self._saw_nonfinite, self._ages, self._lost = 0, False, list[int](), 0
        self._microbatches_per_step = 1

    def step(self, batches: Batches) -> StepResult:
        stage = self._stage
        batch = batches.take().to(stage.ctx.device)
        microbatches, before = make_microbatches(batch.num_samples, stage), self._trainer.version
        self._counter.set_microbatches(microbatches)
        channel = self._channel = self._channel or _InterStageChannel(stage, *self._groups, microbatches[0].num_samples)
        self._ages, self._lost, self._microbatches_per_step = [], 0, len(microbatches)
        for microbatch in microbatches:
            while not self._saw_nonfinite and (len(self._in_flight) >= self._limits.max_in_flight or channel.ready()):
                self._receive_and_apply_gradient(channel)
            if self._saw_nonfinite:  # the top gear stops and will not reply
                break
            self._send(channel, microbatch.local_rows(batch.inputs))
        stage.propagate_nonfinite()
        staleness = sum(self._ages) / len(self._ages) if self._ages else None
        return StepResult(None, 0, self._trainer.version - before, staleness, {"lost": float(self._lost)})

    def _send(self, channel: _InterStageChannel, inputs: Tensor) -> None:
        record = self._trainer.forward(inputs, needs_input_grad=False, stash=self._stage.layout.stash_weights)
        if not self._stage.layout.stash_weights:  # forward will be recomputed, so keep only the inputs
            record, output = ForwardRecord(inputs, inputs, ()), record.output.detach()
        else:
            output = record.output.detach()
        channel.send(self._number, self._trainer.version, _STATUS_MICROBATCH_TRAINED, output)
        self._in_flight[self._number] = (record, self._trainer.version, len(inputs))
        self._number += 1

    def _receive_and_apply_gradient(self, channel: _InterStageChannel) -> None:
        number, _, status, gradient = channel.get()
        self._backward_from_received_gradient(number, status, gradient)
        if (number + 1) % self._microbatches_per_step == 0:  # a step's last reply may arrive after the step has ended
            self._trainer.advance_schedule()

    def _backward_from_received_gradient(self, number: int, status: int, gradient: Tensor) -> None:
        record, version, count = self._in_flight.pop(number)
        first_element = gradient.view(-1)[0]
        self._trainer.flag_nonfinite(first_element - first_element)
        self._saw_nonfinite = self._saw_nonfinite or not bool(first_element.isfinite())
        if status == _STATUS_MICROBATCH_DROPPED:
            self._lost += 1
            return
        if not self._stage.layout.stash_weights:
            record = self._trainer.forward(record.input, needs_input_grad=False)
        self._ages.append(self._trainer.version - version)
        self._trainer.backward(record, gradient[:count] * self._counter.microbatch_weight(count))
        if self._counter.count_microbatch(count) or self._saw_nonfinite:
            _step_with_mean_gradient(self._trainer, self._counter)

    def pause(self) -> None:
        while self._channel and self._in_flight and not self._saw_nonfinite:
            self._receive_and_apply_gradient(self._channel)

    def apply_pending_updates(self) -> None:
        self._stage.gather_full_model()

    def finish(self) -> None:
        self.pause()
        if self._counter.accumulated_weight:
            _step_with_mean_gradient(self._trainer, self._counter)
        if self._channel:
            self._channel.flush()
        self._stage.gather_full_model()

    def state_dict(self) -> dict[str, Any]:
        self.pause()
        return {**self._stage.state_dict(), "number": self._number, "clock": self._counter.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._stage.load_state_dict(state)
        self._counter.load_state_dict(state["clock"])
        self._number = state["number"]

    def close(self) -> None:
        self._trainer.close()


@dataclass(frozen=True)
class _ActivationMessage:
    number: int
    version: int
    rows: Tensor


class AsyncLastStageWorker(Worker):
    """Trains the last model section on the newest activations, and replays buffered ones while idle."""

    def __init__(self, ctx: Context, task: Task, layout: GearLayout, limits: AsyncGearLimits) -> None:
        self._stage, self._limits, self._groups = StageRunner(ctx, task, layout), limits, _make_process_groups(ctx)
        self.model, (self._trainer,) = self._stage.model, self._stage.trainers
        self._counter = _OptimizerStepCounter(layout.plan.speeds[1])
        self._rng = ctx.rng("replay")
        self._channel: _InterStageChannel | None = None
        self._microbatches: list[GearMicrobatch] = []
        self._targets: dict[int, Tensor] = {}
        self._mailbox: list[_ActivationMessage] = []
        self._buffer: deque[tuple[Tensor, Tensor]] = deque(maxlen=limits.max_in_flight)
        self._batches_taken, self._newest = 0, 0

    def step(self, batches: Batches) -> StepResult:
        before, losses, ages, total_replays = self._trainer.version, list[Tensor](), list[int](), 0
        if self._channel is None:
            self._load_next_targets(batches)
            self._channel = _InterStageChannel(self._stage, *self._groups, self._microbatches[0].num_samples)
        samples = 0
        for _ in self._microbatches:
            message, replays = self._take_newest_activations(self._channel)
            total_replays += replays
            while message.number // len(self._microbatches) >= self._batches_taken:
                self._load_next_targets(batches)
            age, targets = self._newest - message.version, self._targets.pop(message.number)
            if age > self._limits.max_staleness:
                self._channel.send(message.number, self._trainer.version, _STATUS_MICROBATCH_DROPPED, None)
                continue
            losses.append(self._train(message, targets, self._channel))
            ages.append(age)
            samples += len(targets)
        values = {"replays": float(total_replays), "lost": float(len(self._microbatches) - len(losses))}
        mean = sum(loss.item() for loss in losses) / len(losses) if losses else None
        staleness = sum(ages) / len(ages) if ages else None
        self._trainer.advance_schedule()
        return StepResult(mean, samples, self._trainer.version - before, staleness, values)

    def _load_next_targets(self, batches: Batches) -> None:
        """Load the next global batch and store its targets by micro-batch sequence number."""
        batch = batches.take().to(self._stage.ctx.device)
        self._microbatches = make_microbatches(batch.num_samples, self._stage)
        self._counter.set_microbatches(self._microbatches)
        first = self._batches_taken * len(self._microbatches)
        self._targets.update(
            {first + k: microbatch.local_rows(batch.targets) for k, microbatch in enumerate(self._microbatches)}
        )
        self._batches_taken += 1

    def _take_newest_activations(self, channel: _InterStageChannel) -> tuple[_ActivationMessage, int]:
        """Return the newest unprocessed activations from the first stage, retraining on old ones while waiting.

        The second result is the number of stored micro-batches that were retrained on.
        """
        replays = 0
        while True:
            while channel.ready():
                self._receive_activations(channel)
            if self._mailbox:
                return self._mailbox.pop(), replays
            if replays < self._limits.replay and self._buffer and self._may_replay_activations():
                self._replay_activations()
                replays += 1
            else:
                self._receive_activations(channel)

    def _receive_activations(self, channel: _InterStageChannel) -> None:
        number, version, _, rows = channel.get()
        self._mailbox.append(_ActivationMessage(number, version, rows))
        self._newest = max(self._newest, version)

    def _may_replay_activations(self) -> bool:
        """Return whether the last stage may retrain on stored activations without outpacing the first stage.

        It may make at most twice the configured number of optimizer updates per update of the first stage.
        """
        slow, fast = self._stage.plan.speeds
        return not slow or (self._trainer.version + 1) * slow <= 2 * fast * max(1, self._newest)

    def _train(self, message: _ActivationMessage, targets: Tensor, channel: _InterStageChannel) -> Tensor:
        rows = message.rows[: len(targets)]
        loss, gradient = self._forward_backward(rows, targets, self._stage.needs_input_grad[1])
        if gradient is not None:
            gradient.view(-1)[0] += loss - loss
        channel.send(message.number, self._trainer.version, _STATUS_MICROBATCH_TRAINED, gradient)
        self._update(len(targets))
        self._buffer.append((rows, targets))
        return loss

    def _replay_activations(self) -> None:
        chosen = int(torch.randint(len(self._buffer), (), generator=self._rng, device=self._rng.device))
        rows, targets = self._buffer[chosen]
        self._forward_backward(rows, targets, False)
        self._update(len(targets))

    def _forward_backward(self, rows: Tensor, targets: Tensor, needs_input_grad: bool) -> tuple[Tensor, Tensor | None]:
        """Run forward and backward. Return the loss and, if requested, the input gradient."""
        weight, compute = self._counter.microbatch_weight(len(targets)), partial(self._stage.loss, targets=targets)
        record = self._trainer.forward(rows, needs_input_grad=needs_input_grad, compute=compute)
        loss = record.output.detach()
        gradient = self._trainer.backward(record, torch.full_like(loss, weight))
        self._trainer.flag_nonfinite(loss - loss)
        return loss, gradient if gradient is None or weight == 1 else gradient / weight

    def _update(self, samples: int) -> None:
        if self._counter.count_microbatch(samples):
            _step_with_mean_gradient(self._trainer, self._counter)

    def apply_pending_updates(self) -> None:
        self._stage.gather_full_model()

    def finish(self) -> None:
        if self._counter.accumulated_weight:
            _step_with_mean_gradient(self._trainer, self._counter)
        if self._channel:
            self._channel.flush()
        self._stage.gather_full_model()

    def state_dict(self) -> dict[str, Any]:
        return {
            **self._stage.state_dict(),
            "clock": self._counter.state_dict(),
            "buffer": list(self._buffer),
            "batches": self._batches_taken,
            "newest": self._newest,
            "replay": self._rng.get_state(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._stage.load_state_dict(state)
        self._counter.load_state_dict(state["clock"])
        self._buffer.extend(state["buffer"])
        self._batches_taken, self._newest = state["batches"], state["newest"]
        self._rng.set_state(state["replay"])

    def close(self) -> None:
        self._trainer.close()


def _make_process_groups(ctx: Context) -> tuple[dist.ProcessGroup, dist.ProcessGroup]:
    """Create separate process groups for activations and gradients, as each has its own background receiver."""
    up, down = ctx.group(range(ctx.num_workers)), ctx.group(range(ctx.num_workers))
    assert up is not None and down is not None, "both workers are in them"
    return up, down


def _step_with_mean_gradient(trainer: ModelSectionTrainer, counter: _OptimizerStepCounter) -> None:
    """Update a model section with the mean gradient over all samples since its last update."""
    if counter.accumulated_weight != 1:
        trainer.rescale_gradients(1 / counter.accumulated_weight)
    counter.accumulated_weight = 0.0
    trainer.update()
