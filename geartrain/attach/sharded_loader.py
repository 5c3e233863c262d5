"""The loader that `job.shard` returns: it yields this worker's part of each global batch, from where the job is."""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

from geartrain.attach.data.batch_source import BatchSource, StepSamples, order_checksum
from geartrain.attach.data.work_split import (
    BatchShare,
    LossReduction,
    Microbatch,
    SplitBatches,
    WorkPlan,
    gradient_factors,
    split_each_batch,
    split_step,
)
from geartrain.attach.progress import PastShare, StepWork
from geartrain.attach.steps import EPOCHS_KEY, StepDriver
from geartrain.common.errors import RunError, StrategyError
from geartrain.core.optim.optimizer_wrapper import num_optimizer_steps

_MAX_EMPTY_PASSES = 10_000


@dataclass(frozen=True, kw_only=True)
class LoadedStep:
    """One worker's data for a step.

    Attributes:
        index: The position of the step in its epoch, from 0.
        batches: The collated micro-batches.
        factors: For each, the factor of its gradients. A library averages the losses of this worker's micro-batches,
            and a user's loop divides them as it does alone.
        microbatches: For each, its samples and its fraction of the job's loss.
        is_whole: Whether those are whole batches of the loader.
        job_samples: Those of the whole step.
        num_job_samples, num_job_batches: The size of the whole step, on all workers.
        accumulated_fraction: Less than 1 if the epoch ends before the step has its usual number of global batches.
    """

    epoch: int
    index: int
    ends_epoch: bool
    batches: list[Any]
    factors: list[float]
    microbatches: list[Microbatch]
    is_whole: bool
    job_samples: StepSamples
    num_job_samples: int
    num_job_batches: int
    accumulated_fraction: float


class ShardedLoader:
    """Iterates over the rest of the job's current epoch. Attributes such as `dataset` are those of the user's loader.

    Args:
        split: The function of `work_split` that divides batches, unless they stay whole.
        unit, max_share, max_microbatch, loss_reduction, coupled_loss, is_under_library: See `WorkPlan`. A summed loss
            needs the default `split`.
        local: Whether each node has its own dataset.
    """

    _load: Callable[[BatchShare], tuple[StepWork, LoadedStep]]  # of the current epoch

    def __init__(
        self,
        source: BatchSource,
        driver: StepDriver,
        *,
        split: SplitBatches = split_each_batch,
        unit: int = 1,
        max_share: int | None = None,
        max_microbatch: int | None = None,
        local: bool = False,
        loss_reduction: LossReduction | None = None,
        coupled_loss: bool | None = None,
        is_under_library: bool = False,
    ) -> None:
        self._source = source
        self._driver = driver
        self._divide = split
        self._split = partial(split_step, divide=split)
        self._ends_step: bool | None = None  # of the batch that the loop has
        self._is_local = local
        self._is_loss_summed = loss_reduction == "sum"
        self._progress = driver.progress
        self._position = driver.progress.position
        self._unfinished_epoch: int | None = None
        self._num_empty_passes = 0
        self._num_remaining_epochs = 0
        self._reader: _Reader | None = None  # of the current epoch
        self._local_reader: _Reader | None = None
        self._is_making_up = False
        self._num_void_batches = 0  # in this epoch, of a loop that counts them
        steps_per_epoch = None
        if source.num_batches is not None and not local:
            steps_per_epoch = math.ceil(source.num_batches / source.batches_per_step)
        if local and source.num_batches is None:
            raise StrategyError("local data counts by its size, but this dataset has no length; define its __len__")
        plan = WorkPlan(
            batch=source.batch_size * source.batches_per_step,
            loader_batch=source.batch_size,
            unit=unit,
            max_share=max_share,
            max_microbatch=max_microbatch,
            local_samples=len(source.dataset) if local else None,
            steps_per_epoch=steps_per_epoch,
            dataset=source.dataset,
            loader=source.loader,
            prefetch_steps=source.prefetch_batches,
            loss_reduction=loss_reduction,
            coupled_loss=coupled_loss,
            is_under_library=is_under_library,
        )
        driver.set_plan(plan, stop_loading=source.stop_workers)
        self._read_plan = self._progress.plan
        self._position.use_generators(source.generators)
        if driver.ctx.node_role.is_elastic and not local:
            self._position.sampler = source.follow_sampler()
        if source.prepared is not None:
            from geartrain.attach.data.accelerate_resume import redirect_skipping

            redirect_skipping()

    def __getattr__(self, name: str) -> Any:
        # `self._source` would recurse on the empty object that `copy` creates.
        source = super().__getattribute__("_source")
        return getattr(source.loader if source.prepared is None else source.prepared, name)

    def __len__(self) -> int:
        if self._is_local:
            total = self._driver.provider.total_local_samples
            if not total:
                raise TypeError("with local data, the length of an epoch is known only once this node has joined")
            return self._num_local_steps(total) * self._source.batches_per_step
        if self._source.num_batches is None:
            raise TypeError("the dataset has no length")
        if self._source.num_batches % self._source.batches_per_step == 0:
            return self._source.num_batches
        return self._source.num_batches + self._num_void_batches  # a loop may end its short last step by this

    def __iter__(self) -> Iterator[Any]:
        if self._source.prepared is None:
            return (batch for batch, _ in self._microbatches())
        from geartrain.attach.data.accelerate_steps import iterate_as_prepared

        source = self._source
        return iterate_as_prepared(source.prepared, self._microbatches(), source.batches_per_step, self.ends_step)

    def _microbatches(self) -> Iterator[tuple[Any, bool]]:
        """Yield each micro-batch, and whether it is the last of the epoch."""
        backward = self._driver.dispatcher.backward
        self._num_void_batches = 0
        for step in self.steps():
            for index, batch in enumerate(step.batches):
                self._ends_step = index == len(step.batches) - 1
                self._progress.batch_weight = step.microbatches[index].weight
                backward.scale_gradients(step.factors[index])
                if self._progress.asks_for_step_ends:
                    backward.announce(is_last=self._ends_step)
                yield batch, step.ends_epoch and self._ends_step
            if self._driver.dispatcher.shield.is_void and self._progress.counts_microbatches:
                # The loop's count must stay in line with the job's steps.
                self._progress.batch_weight = 0.0
                backward.scale_gradients(0.0)
                yield from [(step.batches[-1], False)] * (self._source.batches_per_step - len(step.batches))
                self._num_void_batches += self._source.batches_per_step

    def ends_step(self) -> bool:
        """Implement `AttachedJob.ends_step`."""
        if self._ends_step is None:
            raise StrategyError("job.ends_step describes a batch of job.shard's loader; read it inside the loop")
        self._progress.asks_for_step_ends = True
        return self._ends_step

    def epochs(self, epochs: range) -> Iterator[int]:
        """Implement `AttachedJob.epochs`."""
        driver = self._driver
        position = self._position
        remaining = epochs[bisect_left(epochs, position.epoch) :]
        if remaining and remaining[0] > position.epoch:
            position.move_to(remaining[0], 0)
        self._num_remaining_epochs = len(remaining)
        self._set_length()
        if not remaining:  # such as range(4, 4), in a script that resumes after its last epoch
            return

        def has_epoch() -> bool:
            _, stop, _ = driver.provider.follow_setting(EPOCHS_KEY, (epochs.start, epochs.stop, epochs.step))
            return bool(position.epoch < stop)

        while has_epoch():
            if not self._may_still_skip and (driver.begin_step() is None or not has_epoch()):
                return
            epoch = position.epoch
            if position.index > 0:
                self._progress.schedules.enter_running_epoch()
            driver.dispatcher.guard.forget_batch()  # the script may have peeked at one
            yield epoch
            driver.end_step_if_taken()
            if not self._progress.has_ended:
                self._skip_rest_of_epoch(epoch)
            if position.epoch == epoch + 1:
                position.move_to(epoch + epochs.step, position.index)
        self._progress.is_range_exhausted = True

    def _set_length(self) -> None:
        steps_per_epoch = self._progress.plan.steps_per_epoch
        if steps_per_epoch is not None:
            num_steps = self._num_remaining_epochs * steps_per_epoch - self._position.index
            self._driver.provider.set_length(self._progress.step + max(0, num_steps))

    @property
    def _may_still_skip(self) -> bool:
        """Whether the script has resumed with Accelerate, which skips batches only once the epoch has begun."""
        driver = self._driver
        if self._source.prepared is None or driver.has_started or not driver.ctx.node_role.owns_run:
            return False
        has_resumed = self._position.epoch > 0 or any(optimizer.state for optimizer in driver.dispatcher.optimizers)
        return has_resumed and not self._position.is_restored and not driver.observer.resumes

    def skip_first_batches(self, count: int) -> None:
        """Begin the job after `count` batches of this epoch, unless it knows its position from elsewhere."""
        driver = self._driver
        position = self._position
        if count == 0 or position.is_restored or not driver.ctx.node_role.owns_run:
            return
        index, rest = divmod(count, self._source.batches_per_step)
        if driver.has_started or rest:
            raise StrategyError(
                f"the job can skip only whole steps before its first, so it cannot skip these {count} batches.\n"
                "  load the optimizer's state before job.epochs, or save and load job.state_dict() instead of skipping"
            )
        counts = [num_optimizer_steps(optimizer) or 0 for optimizer in driver.dispatcher.optimizers]
        self._progress.move_to(min(counts) or driver.step + index)
        position.move_to(position.epoch, index)
        if self._num_remaining_epochs:
            self._set_length()

    def _skip_rest_of_epoch(self, epoch: int | None) -> None:
        """After a `break`, start a new epoch, as the plain loader would."""
        position = self._position
        if position.epoch == epoch and not self._driver.is_first_test_due:
            # Workers have prefetched different amounts, so their generators may differ.
            position.start_next_epoch(self._source.seeded_order(order_checksum(position.order)))

    def steps(self) -> Iterator[LoadedStep]:
        """Yield the remaining steps of the current epoch. The caller must take each before it asks for the next."""
        driver = self._driver
        position = self._position
        driver.end_step_if_taken()
        if self._progress.has_ended:
            self._count_empty_pass()
            return
        self._skip_rest_of_epoch(self._unfinished_epoch)
        driver.begin_step()  # this may move the position
        epoch = position.epoch
        reader: _Reader | None = None

        def load(share: BatchShare) -> tuple[StepWork, LoadedStep]:
            nonlocal reader
            if self._is_local:
                return self._describe_step(share, *self._read_local_step(share))
            if reader is not None and reader.index == position.index + 1:
                reader.step_back()
            if reader is None or reader.index > position.index:
                reader = self._reader = self._open_epoch(is_repeated=reader is not None)
            return self._describe_step(share, *self._read_step(reader, share))

        self._load = load
        step = None
        data = _LoaderData(self._source, self._split, self._describe_test)
        for step in driver.iterate(load, self._load_past, lambda: position.epoch == epoch, data):
            yield step
        if step is None or not step.ends_epoch:  # the job has ended, or has moved to another epoch
            self._unfinished_epoch = None
            self._progress.schedules.hold()

    def repeat_void_step(self) -> LoadedStep | None:
        """If the open step has just become void, return the data with which this worker computes it again."""
        step = self._progress.open_step
        shield = self._driver.dispatcher.shield
        if step is None or self._is_making_up or shield.is_extra or not shield.settle():
            return None
        work, loaded = self._load(step.share)
        self._driver.assign(step, work)
        return loaded

    def lost_shares(self) -> Iterator[LoadedStep]:
        """Yield the shares that a library must run, without any effect of their own, before its step's passes."""
        if self._is_making_up:
            return
        self._is_making_up = True
        try:
            yield from self._driver.provider.make_up_lost_shares(self._load_past)
        finally:
            self._is_making_up = False

    def _load_past(self, past: PastShare) -> tuple[StepWork, LoadedStep]:
        microbatches = self._split(past.batches, past.share)
        if self._source.is_stream:
            batches = [self._source.loader.collate_fn(list(microbatch.samples)) for microbatch in microbatches]
        else:
            batches = list(self._source.load_indices(microbatch.samples for microbatch in microbatches))
            if self._reader is not None:
                self._reader.restart_prefetching()
        return self._describe_step(past.share, StepSamples(batches=list(past.batches)), microbatches, batches)

    def _read_step(self, reader: _Reader, share: BatchShare) -> _ReadStep:
        if self._read_plan is not self._progress.plan:  # the passes have become smaller
            self._read_plan = self._progress.plan
            reader.restart_prefetching()
        if reader.index < self._position.index:
            reader.skip_to(self._position.index)
            self._driver.dispatcher.restart_timer()
        step = reader.read(share)
        if reader.has_waited_for_workers:
            self._driver.dispatcher.restart_timer()
        return step

    def _describe_step(
        self,
        share: BatchShare,
        samples: StepSamples,
        microbatches: list[Microbatch],
        batches: list[Any],
        *,
        is_trial: bool = False,
    ) -> tuple[StepWork, LoadedStep]:
        work = StepWork(
            microbatches=microbatches,
            batches=samples.batches,
            is_whole=share.keeps_whole(samples.batches),
            num_job_samples=share.batch if self._is_local else sum(len(batch) for batch in samples.batches),
            checksum=None if self._is_local else self._source.checksum(samples),
            ends_epoch=samples.next_order is not None,
            on_end=partial(self._advance, samples),
        )
        factors = gradient_factors(microbatches, None if self._progress.plan.is_under_library else len(samples.batches))
        verifier = self._driver.provider.verifier
        is_found_summed = verifier is not None and verifier.is_loss_summed and not is_trial
        is_found_summed |= self._driver.division is not None and self._driver.division.is_loss_summed
        if (self._is_loss_summed or is_found_summed) and not work.is_whole:
            factors = self._factors_for_sums(factors, samples, microbatches)
        step = LoadedStep(
            epoch=self._position.epoch,
            index=self._position.index,
            ends_epoch=work.ends_epoch,
            batches=batches,
            factors=factors,
            microbatches=microbatches,
            is_whole=work.is_whole,
            job_samples=samples,
            num_job_samples=work.num_job_samples,
            num_job_batches=len(samples.batches),
            accumulated_fraction=1.0 if self._is_local else len(samples.batches) / self._source.batches_per_step,
        )
        return work, step

    def _describe_test(
        self,
        share: BatchShare,
        batches: Sequence[Sequence[Any]],
        microbatches: list[Microbatch],
        collated: list[Any],
        *,
        is_trial: bool = False,
    ) -> LoadedStep:
        _, step = self._describe_step(
            share, StepSamples(batches=list(batches)), microbatches, collated, is_trial=is_trial
        )
        # Lightning would end the epoch after an item with its last index.
        return replace(step, index=-1) if self._progress.plan.steps_per_epoch == 1 else step

    def _factors_for_sums(self, factors: list[float], step: StepSamples, microbatches: list[Microbatch]) -> list[float]:
        """Scale each micro-batch's sum to an estimate of its global batch's sum, which strategies can average."""
        scaled = []
        for factor, microbatch in zip(factors, microbatches, strict=True):
            batch_size: float = self._source.batch_size
            if microbatch.weight and not self._is_local:  # the last batch of an epoch may be smaller
                batch_size = microbatch.num_counted / (microbatch.weight * len(step.batches))
            scaled.append(factor * batch_size / len(microbatch.samples))
        return scaled

    def _count_empty_pass(self) -> None:
        self._num_empty_passes += 1
        if self._num_empty_passes == _MAX_EMPTY_PASSES:
            raise RunError(
                "the job has no more steps for this node, but the loop keeps asking for batches.\n"
                "  loop over job.epochs(count) or job.steps(count), instead of counting the steps yourself"
            )

    def _open_epoch(self, *, is_repeated: bool) -> _Reader:
        position = self._position
        is_first = self._driver.step <= position.index
        drawn, position.drawn = position.drawn, None
        if drawn is not None and drawn.matches(position.epoch, position.order):
            steps = drawn.steps
        elif self._driver.workers.is_alone and position.index == 0 and not (position.is_restored or is_repeated):
            position.settle_order(self._source.current_order(), self._progress.step)
            steps = self._source.read_epoch(position.epoch, None, is_first=is_first)
        else:
            steps = self._source.read_epoch(position.epoch, position.order, is_first=is_first)

        def take_step(steps: Iterator[StepSamples], share: BatchShare) -> _TakenStep | None:
            step = next(steps, None)
            if step is None:
                return None
            if share.division is None and not step.moved:
                return step, self._split(step.batches, share)
            from geartrain.attach.data.lengths import arrange_step  # only several nodes need it

            return arrange_step(step, share, self._split, self._read_lengths)

        return _Reader(self._source, steps, take_step, self._driver.planned_share)

    @cached_property
    def _read_lengths(self) -> Callable[[Sequence[Any]], list[int]] | None:
        from geartrain.attach.data.lengths import length_reader

        return length_reader(self._source)

    def _advance(self, samples: StepSamples) -> None:
        if samples.next_order is None:
            self._position.move_to(self._position.epoch, self._position.index + 1)
            self._unfinished_epoch = self._position.epoch
        else:
            self._source.end_epoch(samples)
            self._position.start_next_epoch(samples.next_order)
            self._unfinished_epoch = None

    # --- data that is local to each node ---

    def _num_local_steps(self, total_samples: int) -> int:
        return math.ceil(total_samples / (self._source.batch_size * self._source.batches_per_step))

    def _read_local_step(self, share: BatchShare) -> _ReadStep:
        if self._local_reader is None:
            from geartrain.attach.data.local_batches import endless_samples, take_local_step

            items = endless_samples(self._source, self._position.local_samples_read)
            take_step = partial(take_local_step, self._source, self._divide)
            self._local_reader = _Reader(self._source, items, take_step, self._driver.planned_share)
        samples, microbatches, batches = self._local_reader.read(share)
        num_read = sum(len(batch) for batch in samples.batches)
        self._position.move_in_local_data(self._position.local_samples_read + num_read)
        if self._position.index + 1 >= self._num_local_steps(share.total_local_samples):
            samples = replace(samples, next_order=self._position.order)
        return samples, microbatches, batches


@dataclass(frozen=True)
class _LoaderData:
    """See `LoopData`."""

    source: BatchSource
    split: SplitBatches
    item: Callable[..., LoadedStep]

    def batches(self, work: StepWork) -> Sequence[Sequence[Any]]:
        return work.batches

    def with_batches(self, item: LoadedStep, collated: list[Any]) -> LoadedStep:
        return replace(item, batches=collated)


_TakenStep = tuple[StepSamples, list[Microbatch]]
_ReadStep = tuple[StepSamples, list[Microbatch], list[Any]]  # with the collated micro-batches


class _Reader:
    """Loads steps. Worker processes prefetch the planned shares, and restart only if the plan has changed.

    Args:
        items: What `take_step` consumes.
        take_step: Returns the next step and this worker's part of it, or None at the end.
        planned_share: See `StepDriver.planned_share`.

    Attributes:
        index: The number of steps that were read or skipped.
        has_waited_for_workers: Whether the worker processes had no chance to prefetch the last step.
    """

    def __init__(
        self,
        source: BatchSource,
        items: Iterator[Any],
        take_step: Callable[[Iterator[Any], BatchShare], _TakenStep | None],
        planned_share: Callable[[int], BatchShare],
    ) -> None:
        self._source = source
        self._items = items
        self._take_step = take_step
        self._planned_share = planned_share
        self._requested: deque[BatchShare] | None = None  # the shares of the steps that are being prefetched
        source.renew_workers()
        self._loaded: Iterator[Any] = iter(())
        self._last: StepSamples | None = None
        self.index = 0
        self.has_waited_for_workers = False

    def skip_to(self, index: int) -> None:
        deque(itertools.islice(self._items, index - self.index), maxlen=0)
        self.index = index
        self.restart_prefetching()

    def step_back(self) -> None:
        """Read the last step again. A stream or a sampler might not give the same samples twice."""
        self._items = itertools.chain([self._last], self._items)
        self.index -= 1
        self.restart_prefetching()

    def restart_prefetching(self) -> None:
        self._requested = None

    def read(self, share: BatchShare) -> _ReadStep:
        has_other_share = self._requested is None or (len(self._requested) > 0 and self._requested[0] != share)
        is_restart = has_other_share and not self._source.is_stream
        self.has_waited_for_workers = self._source.loader.num_workers > 0 and (is_restart or self.index == 0)
        if is_restart:
            self._requested = deque()
            self._items, ahead = itertools.tee(self._items)
            self._loaded = self._source.load_indices(self._request_indices(ahead, self._requested))
        taken = self._take_step(self._items, share)
        if taken is None:
            raise RunError(
                f"the job is at step {self.index} of an epoch, but this loader ends earlier.\n"
                "  use the dataset and the batch size with which the job began"
            )
        self.index += 1
        samples, microbatches = taken
        self._last = samples
        if self._source.is_stream:
            batches = [self._source.loader.collate_fn(list(microbatch.samples)) for microbatch in microbatches]
        else:
            assert self._requested is not None, "the loader has started"
            batches = [next(self._loaded) for _ in microbatches]
            self._requested.popleft()
        return samples, microbatches, batches

    def _request_indices(self, items: Iterator[Any], requested: deque[BatchShare]) -> Iterator[Sequence[Any]]:
        """Yield the samples of each micro-batch from the open step on. The loader advances this only within `read`."""
        while True:
            share = self._planned_share(len(requested))
            step = self._take_step(items, share)
            if step is None:
                return
            requested.append(share)
            for microbatch in step[1]:
                yield microbatch.samples
