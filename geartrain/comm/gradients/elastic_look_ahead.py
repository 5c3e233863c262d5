"""Look-ahead in an elastic job. The round of step t, including its commit, runs while step t+1 computes:

    after backward t     open the round, and start the exchange
    after the update     a background task waits for the exchange, and acknowledges it; the main node commits it
    after backward t+1   take the result. If the round has failed, send the kept gradients again, with new weights

A mean that lacks a lost node's share counts that much less, and the loop makes up for it in a later step.
A worker that is alone in its round steps with its own gradients, as it would outside of the job.
Only the training thread repeats a round, so that recovery has one path.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm import host_memory
from geartrain.comm.codecs.base import BucketSpec
from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.comm.gradients.look_ahead import LookAheadHooks, StepSettings
from geartrain.comm.gradients.shared_state import load_model_and_optimizer, model_and_optimizer_state
from geartrain.common.devices import is_single_threaded
from geartrain.common.torch_compat.optimizer_steps import tensor_norms
from geartrain.core.context import Context
from geartrain.core.gradients.finite import BufferGuard
from geartrain.core.hooks import TaskLoop, TrainingLoop, WorkerGroups
from geartrain.core.membership import DelayableMembership, Members

logger = logging.getLogger(__name__)


@dataclass(eq=False, kw_only=True)
class _StepExchange:
    """The exchange of one step, from its start until it has been committed.

    Attributes:
        flats: This worker's gradients, and in the end the mean.
        loss_error: NaN if a task's loss was not finite, and otherwise 0.
        has_succeeded: The outcome of the current attempt on this worker, or None until that is known.
        is_accepted: Whether the background task has seen that attempt committed; see `delay_round`.
    """

    step: StepSettings
    flats: Sequence[Tensor]
    weight: float
    loss_error: Tensor | None
    has_succeeded: bool | None = None
    is_accepted: bool = False


class ElasticLookAheadHooks(LookAheadHooks):
    """See `LookAheadHooks`. The buffers exist only while there is another member."""

    _members: Members  # of the latest round

    def __init__(
        self,
        parts: ExchangeParts,
        ctx: Context,
        loop: TrainingLoop,
        *,
        bucket_size: int | None,
        may_offload: bool,
        early_steps: int,
    ) -> None:
        # Only the training thread may use Apple's GPU, so the exchange works on copies in host memory.
        self._exchanges_copies = is_single_threaded(ctx.device)
        super().__init__(parts, ctx, loop, bucket_size=bucket_size, may_offload=may_offload, early_steps=early_steps)
        self._buffer_guard = BufferGuard(loop.model)
        self._task = BackgroundCollectives(
            ctx, ctx.workers, _unused, "commit", blocks_host=True, uses_device=not self._exchanges_copies
        )
        self._round: _StepExchange | None = None
        self._loss_error: Tensor | None = None
        self._rejected_step: StepSettings | None = None

    def _bucket_specs(self) -> list[BucketSpec]:
        specs = super()._bucket_specs()
        if self._exchanges_copies:
            return [replace(spec, device=torch.device("cpu")) for spec in specs]
        return specs

    def _offloads_buffers(self) -> bool:
        if self._exchanges_copies:  # it still cuts the buckets of an offloaded model, as the other nodes do
            return False
        nbytes = 2 * sum(parameter.nbytes for parameter in self.parameters)
        devices = {parameter.device for parameter in self.parameters}
        return super()._offloads_buffers() and not all(host_memory.has_room(device, nbytes) for device in devices)

    def _connect(self, ctx: Context) -> None:
        membership = ctx.membership(self)
        assert isinstance(membership, DelayableMembership), "this is a node of an elastic job"
        self._membership = membership

    def gradient_group(self, ctx: WorkerGroups) -> dist.ProcessGroup | None:
        return None  # Item counts and overflows travel with the round.

    # --- steps ---

    def observe(self, loss: Tensor) -> None:
        if isinstance(self._loop, TaskLoop):
            self._loss_error = (loss - loss).detach()

    @torch.no_grad()
    def after_backward(self) -> None:
        self._buffer_guard.check()
        self._take_part(self._own_weight())

    def _own_weight(self) -> float:
        if isinstance(self._loop, TaskLoop):
            weight, items_per_sample = self._loop.loss_weight()
            return weight * items_per_sample
        return self._loop.batch_weight()

    def skip_step(self, optimizer_step: Callable[[], Any]) -> None:
        if not isinstance(self._loop, TaskLoop):  # The loop takes no step, and the job then replaces its weights.
            self.apply_last_mean()
            self.expect_pause()
        self._loss_error = None
        self._clear_gradients()
        with torch.no_grad():
            self._take_part(0.0)
        if isinstance(self._loop, TaskLoop):
            self.step(optimizer_step)
        self.after_step()

    def _take_part(self, weight: float) -> None:
        self._forget_provisional_weights()
        self.wait_for_transfers()
        if self._in_flight is not None and self._in_flight is self._rejected_step:
            # These gradients come from a provisional step with faulty ones, and would spoil the next in turn.
            weight = 0.0
            self._clear_gradients()

        self._count_early_step()
        self._members = self._membership.start_round()
        while self._members.group.size() == 1 and self._in_flight is None:
            if self._finish_round_alone(weight):
                return
            self._members = self._membership.start_round()
        if self._membership.must_wait:
            self.expect_pause()
        self._allocate_buffers()
        self._exchange_gradients(weight)
        if weight * self._members.node_share == 0:
            self._forget_provisional_weights()

    def _finish_round_alone(self, weight: float) -> bool:
        """Leave the gradients where they are, and return whether the round was committed."""
        norms = self._members.norms
        assert norms is not None, "an elastic job checks every update"
        gradients = [parameter.grad for parameter in self.parameters if parameter.grad is not None]
        if gradients and weight != 0 and not self._members.rejoined:
            norms.add_contribution(tensor_norms(gradients))
            if self._loss_error is not None:
                norms.add_contribution(self._loss_error)
        if not self._membership.finish_round(True):
            return False
        self._free_buffers()
        self._expects_pause = False
        self.current = self._new_step(unused=[])
        self.current.is_skipped = self._membership.is_skipped
        self.due = self.current
        return True

    def before_step(self) -> None:
        return  # The commit says whether any member's gradients have overflowed.

    def after_step(self) -> None:
        super().after_step()
        if self._round is not None and self._round.has_succeeded is None:
            acknowledge = self._membership.delay_round()
            self._task.start(function=partial(self._acknowledge_in_task, self._round, acknowledge))

    # --- rounds ---

    def _start_exchange(self, step: StepSettings, weight: float) -> None:
        flats = self._exchanged.flats
        loss_error = self._loss_error
        if self._exchanges_copies:
            flats = [flat.cpu() for flat in flats]
            loss_error = None if loss_error is None else loss_error.cpu()
        step.is_skipped = self._membership.is_skipped
        self._round = _StepExchange(step=step, flats=flats, weight=weight, loss_error=loss_error)
        self._send(self._round, self._members)

    def _send(self, round_: _StepExchange, members: Members) -> None:
        self._members = members
        if members.rejoined:
            round_.weight = 0.0
            self._rejected_step = round_.step
        if round_.weight * members.node_share == 0:
            round_.step.unused = list(range(len(self.parameters)))
        if members.norms is not None and round_.loss_error is not None and round_.weight != 0:
            members.norms.add_contribution(round_.loss_error)
        round_.has_succeeded = None
        round_.is_accepted = False
        for index, flat in enumerate(round_.flats):
            self._reducer.start(index, flat, round_.weight, members)

    def _wait_for_exchange(self, round_: _StepExchange) -> bool:
        if round_.has_succeeded is None:
            try:
                self._reducer.wait()
                round_.has_succeeded = True
            except RuntimeError:
                round_.has_succeeded = False
        return round_.has_succeeded

    def _acknowledge_in_task(
        self, round_: _StepExchange, acknowledge: Callable[[bool], bool], group: dist.ProcessGroup
    ) -> None:
        round_.is_accepted = acknowledge(self._wait_for_exchange(round_))

    @torch.no_grad()
    def wait_for_transfers(self) -> None:
        if self._round is None:
            return
        self._task.wait()
        wait = partial(self._wait_for_exchange, self._round)
        self._membership.complete_round(wait, self._reducer.undo_round, partial(self._send, self._round))
        self._finish_round(self._round)
        self._round = None

    def _finish_round(self, round_: _StepExchange) -> None:
        self._reducer.commit_round()
        round_.step.is_skipped = self._membership.is_skipped
        if (fraction := self._membership.delivered_fraction) != 1:
            for flat in round_.flats:
                flat.mul_(fraction)
        if self._exchanges_copies:
            self._exchanged.load_flats(round_.flats)

    def take_back_step(self) -> None:
        if self._round is not None and self._round.step is self.current:
            self._round = None
        super().take_back_step()

    @torch.no_grad()
    def stop_alone(self) -> None:
        """`finish_round` needs all workers of the node, so this goes by what the background task has learned."""
        round_ = self._round
        if round_ is None:
            return
        self._task.wait()
        self._wait_for_exchange(round_)
        self._round = None
        if round_.is_accepted:
            self._reducer.commit_round()
            self._exchanged.load_flats(round_.flats)
            return
        self._reducer.undo_round()
        round_.step.is_skipped = True
        for flat in self._exchanged.flats:
            flat.zero_()
        if round_.step is not self.current:  # which the loop computes again
            logger.warning("The samples of this worker's last step are dropped, because their round was not committed")

    # --- state ---

    def replica_tensors(self) -> list[Tensor]:
        """The members' weights are equal once each has applied the means of all earlier rounds."""
        has_pending_mean = self.due is not None and self.due is not self.current
        return [] if has_pending_mean else list(self.parameters)

    def shared_state_dict(self) -> dict[str, Any]:
        """See `SharedState`. It lacks any mean in flight, so a node applies that before it pauses for another."""
        state = model_and_optimizer_state(self._loop)
        state["codec"] = self._reducer.shared_state_dict()
        return {**state, "is_blocking": self.is_blocking, "early_steps": self._early_steps}

    @torch.no_grad()
    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        self.discard_last_mean()
        load_model_and_optimizer(self._loop, state)
        self._reducer.load_shared_state_dict(state["codec"])
        self._reducer.clear_residuals()  # They belong to older weights.
        self.is_blocking = state["is_blocking"]
        self._early_steps = state["early_steps"]

    def close(self) -> None:
        self._task.close()
        super().close()


def _unused(group: dist.ProcessGroup) -> None:
    raise AssertionError("every round names its own function")
