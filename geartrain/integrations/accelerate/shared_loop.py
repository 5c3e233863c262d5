"""An Accelerate loop as a node of the job, from the position at which its first steps have left it.

On the main node, each pass over the loader is an epoch, as always. Another node gets all its steps in one pass, so it
never evaluates or saves, and needs no epochs that it has missed. Before each epoch, it gets the main loop's numbers.
"""

from __future__ import annotations

import itertools
import os
import sys
import threading
from collections.abc import Generator, Iterator
from contextlib import suppress
from types import FrameType
from typing import Any

import torch
from torch import Tensor

from geartrain.attach.attach import attach
from geartrain.attach.job import AttachedJob
from geartrain.attach.pool_script import is_started_by_join
from geartrain.core.optim.optimizer_wrapper import innermost_optimizer, num_optimizer_steps
from geartrain.integrations.accelerate.first_steps import LoaderPass, ObservedLoop
from geartrain.integrations.accelerate.logs import LoggedValues
from geartrain.integrations.accelerate.loop_frame import (
    LoopNumbers,
    assign_at_next_line,
    assign_variables,
    find_frame,
    read_numbers,
    read_scalar_tensors,
)


class SharedLoop:
    """Attaches the loop, and gives it the job's batches.

    Args:
        start: The pass that the job continues.
        num_steps: Those that this process has taken.

    Attributes:
        has_batch: Whether the loop has one of the job's batches.
    """

    def __init__(self, loop: ObservedLoop, start: LoaderPass, logs: LoggedValues, num_steps: int) -> None:
        if isinstance(start.order, Exception):
            raise start.order
        self.loop = loop
        self.has_batch = False
        self._logs = logs
        self._shown_sums: dict[str, tuple[Any, float]] = {}  # each variable's own value, and the job's
        self._has_hidden_step = False
        self._has_trained_in_pass = False  # otherwise it may only have looked at a batch
        self._has_used_batch = False
        self._num_passes = 0  # of the open step
        self._numbers = LoopNumbers(loop.code, is_main=not is_started_by_join())
        self._job: AttachedJob = attach(
            loop.model,
            loop.optimizer,
            schedulers=loop.schedulers,
            scaler=loop.accelerator.scaler,
            state=[self._numbers],
            num_microbatches=loop.num_microbatches,
            checkpoint_every=0,  # the job could not move the script to its epoch
        )
        try:
            self._loader = self._job.shard(loop.loader)
            self._move_to(start, start.order, num_optimizer_steps(innermost_optimizer(loop.optimizer)) or num_steps)
        except BaseException:
            self._job.close()
            raise
        if start.sampler is not None:  # the job reads this epoch again, and skips the first steps
            start.sampler.rewind()
        self._all_batches = self._batches_of_all_epochs()
        logs.connect(self._job)
        if self._job.elastic is not None:
            self._job.elastic.set_epoch_state(self._numbers)
        # `atexit` would be too late: Python has then stopped the thread pools that the last round needs.
        threading._register_atexit(self._end_with_script, os.getpid())  # type: ignore[attr-defined]

    def _move_to(self, start: LoaderPass, order: list[Tensor], step: int) -> None:
        loop = self.loop
        progress = self._job.driver.progress
        index = start.index // loop.num_microbatches
        step = max(step, index)
        plain = loop.loader.base_dataloader
        if plain.persistent_workers and start.starts_workers and step > index:
            # The job draws their seed only in its first epoch.
            order = _after_seed_of_workers(order, 0 if plain.generator is None else 1)
        progress.move_to(step)
        progress.position.move_to(start.epoch, index)
        progress.position.settle_order(order, step)
        progress.asks_for_step_ends = not loop.counts_batches
        loop.loader.counts_batches = loop.counts_batches

    @property
    def step(self) -> int:
        """See `AttachedJob.step`."""
        return self._job.step

    @property
    def is_in_body(self) -> bool:
        """Whether the script is in the middle of a pass in which it trains."""
        return self.has_batch and self._has_trained_in_pass

    @property
    def is_void(self) -> bool:
        """Whether the current iteration is no step of the training."""
        return self._job.driver.dispatcher.shield.is_void

    # --- batches ---

    def batches(self) -> Iterator[Any]:
        """Yield those of one pass over the loader."""
        self._has_trained_in_pass = False
        has_left = False
        self._restore_own_sums()
        try:
            for batch in self._epoch() if self._job.is_main else self._all_batches:
                self.has_batch = True
                self._has_used_batch = False
                self._give_index_of_job()
                yield batch
                self._end_iteration()
        except GeneratorExit:
            has_left = True
        finally:
            self._end_iteration()
            self.update_weights()  # after a `break`, the script may save them
        if self._job.is_main and self._has_trained_in_pass:
            with self._job.driver.dispatcher.shield:
                self._show_sums_of_job()
        progress = self._job.driver.progress
        if has_left and progress.is_step_taken and not self._job.is_main:
            self._wait_after_break()
        elif has_left and self._has_trained_in_pass and not (self._has_used_batch or self._job.is_main):
            # The `break` precedes the loop's body. As on the main node, the open step gets the next epoch's batches.
            self._all_batches.close()
            self._all_batches = self._batches_of_all_epochs()
        elif progress.has_ended and not has_left:  # this exits on other nodes, and after SIGTERM
            self._job.finish()

    def _epoch(self) -> Iterator[Any]:
        yield from self._loader
        self.loop.loader.iteration = self._job.driver.progress.position.epoch

    def _batches_of_all_epochs(self) -> Generator[Any, None, None]:
        while not self._job.driver.progress.has_ended:
            yield from self._loader

    def _give_index_of_job(self) -> None:
        """Another node's `enumerate` also counts its tests, and knows nothing of epochs. A `break` may depend on it."""
        loop = self.loop
        if self._job.is_main or loop.index is None or (frame := find_frame(loop.code)) is None:
            return
        name, start = loop.index
        index = self._job.driver.progress.position.index * loop.num_microbatches + self._num_passes
        assign_at_next_line(frame, name, start + index)

    def _show_sums_of_job(self) -> None:
        """The script is about to divide its sum of losses by the length of the loader."""
        if (frame := find_frame(self.loop.code)) is None:
            return
        own = read_numbers(frame) | read_scalar_tensors(frame)
        corrected = self._logs.correct_sums(own, self.loop.batch_counters)
        assign_variables(frame, corrected)
        self._shown_sums = {name: (own[name], float(value)) for name, value in corrected.items()}

    def _restore_own_sums(self) -> None:
        """A sum that the script has not reset goes on with its own passes, by which `LoggedValues` knows it."""
        shown, self._shown_sums = self._shown_sums, {}
        if shown and (frame := find_frame(self.loop.code)) is not None:
            now = read_numbers(frame) | read_scalar_tensors(frame)
            assign_variables(frame, {name: own for name, (own, value) in shown.items() if now.get(name) == value})

    def _wait_after_break(self) -> None:
        """The main node's script has reached the same `break`. Exit here, unless it begins another epoch."""
        self._all_batches.close()
        rest = self._batches_of_all_epochs()
        first = list(itertools.islice(rest, 1))
        if not first:
            self._job.finish()
        numbers = self._numbers.state_dict()

        def resume() -> Generator[Any, None, None]:
            self._numbers.load_state_dict(numbers)  # the script's loop over the epochs may be behind
            yield from first
            yield from rest

        self._all_batches = resume()

    def _end_iteration(self) -> None:
        self.has_batch = False
        if self._has_hidden_step:
            self._has_hidden_step = False
            self.loop.accelerator.sync_gradients = True

    # --- the loop's body ---

    def before_backward(self, loss: Tensor, caller: FrameType) -> bool:
        """Report the loss, and return whether its backward pass is the last of a step."""
        loop = self.loop
        self._has_trained_in_pass = True
        self._has_used_batch = True
        self._num_passes += 1
        if loop.counts_batches:
            ends_step = self._num_passes == loop.num_microbatches or loop.loader.end_of_dataloader
        else:
            ends_step = loop.accelerator.sync_gradients
        if ends_step:
            self._num_passes = 0
        with self._job.driver.dispatcher.shield:
            self._logs.add_pass(loss, caller, ends_step=ends_step)
        return bool(ends_step)

    def after_last_backward(self) -> None:
        """In a void iteration, tell the script that it has no step to take, to count, to average or to log."""
        accelerator = self.loop.accelerator
        accelerator.step = 0  # `save_state` keeps this count of batches, which must end with the step
        if self.is_void:
            self._has_hidden_step = True
            accelerator.sync_gradients = False
        else:
            self._logs.end_step()

    def update_weights(self) -> None:
        """With look-ahead, apply the gradients that are still on their way. Call between two steps."""
        dispatcher = self._job.driver.dispatcher
        if self._job.is_main and not (dispatcher.is_in_step or dispatcher.shield.is_down):
            with dispatcher.shield:
                dispatcher.apply_last_mean()

    # --- the end ---

    def finish(self) -> None:
        """End the job. Another node exits."""
        self._job.finish()

    def _end_with_script(self, process: int) -> None:
        # A loader's processes inherit this handler. After an error, the job closes itself and reports it.
        if os.getpid() == process and not hasattr(sys, "last_value"):
            with suppress(SystemExit):
                self._job.finish()


def _after_seed_of_workers(order: list[Tensor], index: int) -> list[Tensor]:
    generator = torch.Generator()
    generator.set_state(order[index])
    torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)
    return [*order[:index], generator.get_state(), *order[index + 1 :]]
