"""The extra passes of a task for the split test and the audit. They touch no loader and no global random state."""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.progress import note_progress
from geartrain.core.task.batch import Batch
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task, data_sources
from geartrain.core.task.loss import weighting_parts, zero_loss_for_empty_batch
from geartrain.core.task.loss_group import loss_group
from geartrain.core.task.own_generators import find_generators
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.verification.rehearsal import Conditions, StepOutcome, WatchedStep
from geartrain.core.task.verification.split import Trial

_T = TypeVar("_T")

_LOCK = threading.Lock()  # a `WatchedStep` changes settings of the whole process
_FLOAT16_SCALE = 128.0  # keeps most gradients from underflowing. The training's own scale is often too large


@dataclass(frozen=True)
class _CollatedRow:
    """Stands for a sample of a batch that is already collated."""

    batch: Batch
    position: int


class TaskTrials:
    """Runs extra passes of `task` on `model`, which keeps its state and is left without gradients.

    Attributes:
        generators: The task's own.
    """

    def __init__(self, task: Task, model: nn.Module) -> None:
        self._task = task
        self._model = model
        self._source = data_sources(task).get("train_data")
        self.generators = find_generators([model, task])

    def steps(self, size: int, seed: int = 0) -> Iterator[list[Sequence[Any]]]:
        """Yield steps of one micro-batch of `size`. Read them inside `run`, since loading may draw random numbers."""
        if self._source is None:
            loader = self._task.batches(0, 1, size, seed)
            while True:
                yield [_rows(loader.take())]
        for samples in self._read(self._source, size, seed):
            yield [samples]

    def _read(self, source: DataSource, size: int, seed: int) -> Iterator[Sequence[Any]]:
        def collated(data: Any, count: int = size) -> list[_CollatedRow]:
            return _rows(Batch(data, count, split_fn=source.split_batch))

        if source.size is None:
            for index, samples in enumerate(source.stream_samples(size)):
                if len(samples) == size or index == 0:
                    yield samples if source.split_batch is None else collated(source.collate(samples), len(samples))
            return
        generator = torch.Generator().manual_seed(seed)
        while True:  # at random, since the data may be sorted by class
            indices = torch.randint(source.size, (size,), generator=generator, device="cpu")
            if source.is_plain_tensors:
                yield collated(source.load(indices))
                continue
            samples = source.read(indices)
            is_list = isinstance(samples, list) and len(samples) == size  # `__getitems__` may return a whole batch
            yield samples if is_list and source.split_batch is None else collated(source.collate(samples))

    def run(self, test: Generator[Trial, StepOutcome, _T], *, watches_state: bool = True) -> _T:
        """Return the result of `test`. Without `watches_state`, it learns nothing that a pass writes or counts."""
        outcome: Any = None
        counters = [(vars(module), _numbers_of(module)) for module in self._model.modules()]
        with untimed(), fork_rng(0):
            while True:
                try:
                    trial = test.send(outcome)
                except StopIteration as stop:
                    result: _T = stop.value
                    return result
                [samples] = trial.batches
                outcome = self.compute(partial(self.collate, samples), trial.conditions)
                if not watches_state:
                    outcome = replace(outcome, written={})
                    for attributes, numbers in counters:
                        attributes.update(numbers)

    def compute(self, load: Callable[[], Batch], conditions: Conditions, seed: int = 0) -> StepOutcome:
        """Run the batch of `load` forward and backward. That call is under the `conditions` too."""
        note_progress()
        parameters = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        scale = _FLOAT16_SCALE if self._task.autocast is torch.float16 else 1.0
        self._model.zero_grad()
        with _LOCK, torch.enable_grad(), loss_group(None), weighting_parts(None):
            step = WatchedStep(self._model, parameters, conditions, seed=seed, generators=self.generators)
            try:
                loss = self._task.compute_loss(self._model, load().to(parameters[0].device))
                scaled = loss.mean * scale
                step.recorder.observe(scaled)
                if scaled.requires_grad:
                    is_empty = step.recorder.denominators == [0]
                    (zero_loss_for_empty_batch(scaled) if is_empty else scaled).backward()
            finally:
                outcome = step.end(loss_scale=scale)
                self._model.zero_grad()
        return replace(outcome, weight=None if loss.items is None else float(loss.items))

    def collate(self, samples: Sequence[Any]) -> Batch:
        """Return the batch of some samples of `steps`. The collator and the loss get copies, which they may change."""
        first = samples[0]
        if isinstance(first, _CollatedRow):
            return first.batch.slice(first.position, first.position + len(samples)).map(_copy)
        assert self._source is not None, "only its samples are not collated"
        copies = Batch(list(samples), len(samples)).map(_copy).data
        return Batch(self._source.collate(copies), len(samples))


def _numbers_of(module: nn.Module) -> dict[str, int | float]:
    return {name: value for name, value in vars(module).items() if type(value) in (int, float)}


def _rows(batch: Batch) -> list[_CollatedRow]:
    return [_CollatedRow(batch, position) for position in range(batch.num_samples)]


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().clone().requires_grad_(tensor.requires_grad)
