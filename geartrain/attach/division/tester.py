"""A worker that tests the loss in its iterations of the loop, while others compute the steps."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from torch import Tensor

from geartrain.attach.data.work_split import BatchShare, Microbatch
from geartrain.attach.division.batch_test import NUM_TRIALS, BatchTest, TermOutcome
from geartrain.attach.division.collectives import CollectiveWatch, Communication
from geartrain.attach.division.trial_step import TrialStep
from geartrain.attach.progress import Progress, StepWork
from geartrain.attach.verification.loop_data import LoopData
from geartrain.attach.verification.seeded_data import collate, load_seeded, reading_samples
from geartrain.common.sharing import Sharing
from geartrain.core.task.verification.rehearsal import CONSTANTS
from geartrain.core.task.verification.split import Trial

_Item = TypeVar("_Item")


@dataclass
class _TestedBatch:
    """The test of one batch.

    Attributes:
        trial: The next one.
        num_passes: Those of the step in which it began. The step that ends an epoch may have fewer.
        parameters: The identities of the trained ones, which an elastic job may change.
        weights: See `TrialStep`.
    """

    test: BatchTest
    trials: Generator[Trial, TermOutcome, Sharing | None]
    trial: Trial
    seed: int
    num_passes: int
    parameters: list[int]
    num_trials: int = 0
    weights: list[Tensor] = field(default_factory=list)


class Tester:
    """Tests one batch after the other, with one trial in each step.

    Args:
        size: The most samples of a trial.
        limit: The most that it can hold.

    Attributes:
        num_tested: The batches that it has completed.
        finding: What they allow. None if none has told anything.
        needs_terms: See `BatchTest`.
        communication: What the loop has done in the step of `mirror`.
    """

    def __init__(self, progress: Progress, size: int, limit: int) -> None:
        self._progress = progress
        self._size = min(size, limit)
        self._limit = limit
        self._mirrored_size: int | None = None  # of the open step's batches, if it has no trial
        self._batch: _TestedBatch | None = None
        self._counts = False  # whether the outcome of the open step does
        self._step: TrialStep | None = None
        self._has_missed_writes = False
        self.num_tested = 0
        self.finding: Sharing | None = None
        self.needs_terms = False
        self.communication = Communication.HARMLESS

    @property
    def has_doubt(self) -> bool:
        """Whether a batch is about to fail, unless its repetition explains the difference."""
        return self._batch is not None and self._batch.num_trials >= NUM_TRIALS

    def mirror(self, work: StepWork, item: _Item, data: LoopData[_Item], share: BatchShare) -> tuple[StepWork, _Item]:
        """Repeat another worker's `share` of the open step, so that the script's collectives find equal batches."""
        assert data.source is not None, "trials come from a loader"
        batches = [microbatch.samples[: self._limit] for microbatch in data.split(work.batches, share)]
        self._mirrored_size = len(batches[0])
        collated = load_seeded(data.source, batches, self._progress.step)
        microbatches = [Microbatch(samples=samples, weight=0.0) for samples in batches]
        return replace(work, microbatches=microbatches), data.with_batches(item, collated)

    def load(
        self, work: StepWork, item: _Item, data: LoopData[_Item], known: Sharing, *, may_begin: bool
    ) -> tuple[StepWork, _Item]:
        """Put the next trial into each pass of the open step. Without `may_begin`, it only completes its batch."""
        assert data.source is not None, "trials come from a loader"
        self._mirrored_size = None
        if self._batch is not None and self._batch.parameters != self._parameters():
            self._batch = None
        if self._batch is None and may_begin:
            self._batch = self._begin_batch(work, data, known)
        batch = self._batch
        if batch is None:
            return work, item
        self._counts = batch.num_passes == len(work.microbatches)
        [samples] = batch.trial.batches
        copies = [list(samples) for _ in work.microbatches]
        constant = CONSTANTS[batch.trial.conditions]
        collated = collate(data.source, copies, batch.seed, has_constant_noise=True, constant=constant)
        microbatches = [Microbatch(samples=samples, weight=0.0) for _ in collated]
        return replace(work, microbatches=microbatches), data.with_batches(item, collated)

    def _begin_batch(self, work: StepWork, data: LoopData[Any], known: Sharing) -> _TestedBatch | None:
        assert data.source is not None, "trials come from a loader"
        ctx = self._progress.workers.ctx
        rows = list(work.batches[ctx.rank % len(work.batches)])
        if len(rows) < 2:
            return None
        start = ctx.rank * len(rows) // ctx.num_workers  # so that the testers have different samples and parts
        seed = self._progress.step
        with reading_samples(data.source, [[(rows[start:] + rows[:start])[: self._size]]], seed) as steps:
            [samples] = next(steps)
        test = BatchTest()
        conditions = list(CONSTANTS)[(ctx.rank - 1 + self.num_tested) % len(CONSTANTS)]
        trials = test.run(Trial(batches=[samples], conditions=conditions), known)
        return _TestedBatch(test, trials, next(trials), seed, len(work.microbatches), self._parameters())

    def _parameters(self) -> list[int]:
        return [id(parameter) for parameter in self._progress.dispatcher.parameters]

    def watching(self) -> AbstractContextManager[None]:
        """Return the context for the loop's body."""
        if self._mirrored_size is not None:
            return self._watching_collectives(self._mirrored_size)
        return nullcontext() if self._batch is None else self._watching_trial(self._batch)

    @contextmanager
    def _watching_collectives(self, num_samples: int) -> Iterator[None]:
        dispatcher = self._progress.dispatcher
        step = TrialStep(self._progress, [], self._progress.step)  # so that compiled code runs eagerly
        watch = CollectiveWatch(self._progress.workers.ctx.num_workers, num_samples)
        try:
            with dispatcher.observing(step), dispatcher.observing(watch), watch:
                yield
        finally:
            step.end()
            self._has_missed_writes |= step.has_missed_writes
            self.communication = max(self.communication, watch.found)

    @contextmanager
    def _watching_trial(self, batch: _TestedBatch) -> Iterator[None]:
        step = self._step = TrialStep(self._progress, batch.weights, batch.seed, batch.trial)
        try:
            with self._progress.dispatcher.observing(step):
                yield
        finally:
            self._step = None
            outcome = step.end()
            self._has_missed_writes |= step.has_missed_writes
            # If the script has only looked at its batch, it gets the same trial again.
            if self._counts and (outcome.summary is not None or step.has_updated):
                self._advance(batch, outcome)

    def _advance(self, batch: _TestedBatch, outcome: TermOutcome) -> None:
        batch.num_trials += 1
        try:
            batch.trial = batch.trials.send(outcome)
        except StopIteration as end:
            self._batch = None
            self.num_tested += 1
            self.needs_terms |= batch.test.needs_terms
            self.finding = end.value or self.finding

    def note_items(self, count: float) -> None:
        """Call when the loop reports the items of its loss."""
        if self._step is not None:
            self._step.on_items(count)

    def take_missed_writes(self) -> bool:
        """Return whether a trial has lost a write since the last call; see `TrialStep`."""
        has_missed, self._has_missed_writes = self._has_missed_writes, False
        return has_missed
