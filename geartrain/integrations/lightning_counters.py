"""Keeps Lightning's counters in batches, although an elastic job gives its loop one item for each step.

A script's schedules read those counters. So each item stands for the last batch of its step, after which Lightning
updates the model, and the step's other batches run within its backward pass.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from geartrain.attach.elastic.main_script import LoopEvaluation
from geartrain.attach.sharded_loader import LoadedStep
from geartrain.integrations.job_steps import JobSteps

_LOADER_ATTRIBUTES = ("batch_size", "batch_sampler", "collate_fn", "drop_last", "num_workers", "sampler")
_COUNTS = ("ready", "started", "processed", "completed")


class StepsAsLoader:
    """What a script finds as `trainer.train_dataloader`: the job's steps, with the length and options of its loader.

    Args:
        before_epoch: Called before an epoch's first step. It may let `steps` pass the loader's batches through.
        before_step: Called before each step. Returns whether the training goes on.
    """

    def __init__(
        self,
        steps: JobSteps,
        loader: Any,
        accumulation: int,
        *,
        before_epoch: Callable[[], None],
        before_step: Callable[[], bool],
    ) -> None:
        self.dataset = steps.dataset
        for name in _LOADER_ATTRIBUTES:
            setattr(self, name, getattr(loader, name))
        self._steps = steps
        self._loader = loader
        self._before_epoch = before_epoch
        self._before_step = before_step
        self._accumulation = accumulation
        self._num_batches = steps.source.num_batches  # before any limit

    def __len__(self) -> int:
        if self._steps.is_passing_through:
            return len(self._loader)
        if self._steps.has_local_data or self._num_batches is None:
            raise TypeError("the length of an epoch is not known")
        return math.ceil(self._num_batches * self._accumulation / self._steps.source.batches_per_step)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._loader) if self._steps.is_passing_through else self._epoch()

    def _epoch(self) -> Iterator[Any]:
        self._before_epoch()  # Lightning may create the iterator before its hooks begin the epoch
        items = iter(self._steps)
        with suppress(StopIteration):
            while self._before_step():
                yield next(items)


class BatchCounters:
    """Create it once Lightning has counted the batches of an epoch.

    Attributes:
        first: The index of the running step's first batch.
    """

    def __init__(self, trainer: Any, steps: JobSteps, accumulation: int) -> None:
        self._trainer = trainer
        self._steps = steps
        self._accumulation = accumulation
        self._batches_per_step = steps.source.batches_per_step
        self._epoch_batches = trainer.num_training_batches  # may be infinite
        has_interval = trainer.enable_validation and isinstance(trainer.val_check_batch, int)
        self._interval: int | None = trainer.val_check_batch if has_interval else None
        self.first = 0
        if math.isfinite(self._epoch_batches) and not steps.has_local_data:  # `limit_train_batches` may end a step
            steps.source.limit_epochs(math.ceil(self._epoch_batches * self._batches_per_step / accumulation))

    @property
    def evaluation(self) -> LoopEvaluation | None:
        if self._interval is None:
            return None
        return LoopEvaluation(
            interval=self._interval,
            restarts_each_epoch=self._trainer.check_val_every_n_epoch is not None,
            accumulation=self._accumulation,
            epoch_batches=self._epoch_batches if math.isfinite(self._epoch_batches) else None,
        )

    def begin_step(self, step: LoadedStep, num_steps: int) -> None:
        """Move the counters to the batch before the last one of `step`, which follows `num_steps` others."""
        self.first = max(step.index, 0) * self._accumulation
        size = self._to_own_batches(step.num_job_batches)
        is_short = step.ends_epoch and step.accumulated_fraction < 1
        start = step.index * self._accumulation
        end = min(start + (size if is_short else self._accumulation), self._epoch_batches)

        fit_loop = self._trainer.fit_loop
        skipped_epochs = step.epoch - fit_loop.epoch_progress.current.processed
        for name in _COUNTS:
            for counter in (fit_loop.epoch_progress.current, fit_loop.epoch_progress.total):
                setattr(counter, name, getattr(counter, name) + skipped_epochs)
        self._move_to(end - 1)
        fit_loop.epoch_loop._batches_that_stepped = num_steps
        fit_loop._data_fetcher.fetched = end - 1

    def _to_own_batches(self, num_job_batches: int) -> int:
        return math.ceil(num_job_batches * self._accumulation / self._batches_per_step)

    def _move_to(self, num_batches: int) -> None:
        batches = self._trainer.fit_loop.epoch_loop.batch_progress
        earlier = batches.total.ready - batches.current.ready
        if math.isfinite(self._epoch_batches):  # another node may have skipped epochs
            earlier = self._trainer.current_epoch * self._epoch_batches
        for name in _COUNTS:
            setattr(batches.current, name, num_batches)
            setattr(batches.total, name, earlier + num_batches)

    def validations_within_next_step(self) -> list[int]:
        """Return the counts of this epoch's batches after which Lightning validates before that step's update."""
        if self._interval is None:
            return []
        batches = self._trainer.fit_loop.epoch_loop.batch_progress
        done = batches.current.ready
        earlier = batches.total.ready - done if self._trainer.check_val_every_n_epoch is None else 0
        start = done - done % self._accumulation
        end = min(start + self._to_own_batches(self._steps.num_next_batches), self._epoch_batches)
        return [count for count in range(done + 1, end) if (earlier + count) % self._interval == 0]

    def validate_before_step(self) -> bool:
        """Run those validations, which see the same weights now. Return whether the training goes on."""
        fit_loop = self._trainer.fit_loop
        if self.validations_within_next_step():
            self._steps.draw_order()  # which may show that the step is shorter
        for count in self.validations_within_next_step():
            self._move_to(count)
            fit_loop.epoch_loop.on_advance_end(fit_loop._data_fetcher)
            if fit_loop.epoch_loop.done:
                return False
        return True

    def index_of(self, step: LoadedStep, microbatch_index: int) -> int:
        """Return the index of the batch from which most samples of that micro-batch are."""
        position = step.job_samples.batch_of(step.microbatches[microbatch_index].samples)
        return self.first + min(position * self._accumulation // self._batches_per_step, self._accumulation - 1)
