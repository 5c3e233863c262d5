"""Learns from the first steps of an Accelerate loop, which run as under `python`, what the five lines would declare."""

from __future__ import annotations

import gc
import itertools
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from types import CodeType, FrameType, GeneratorType
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from geartrain.attach.data.sampler_state import SamplerState
from geartrain.attach.schedules import unwrap_scheduler
from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat.introspection import tensor_version
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.optim.optimizer_wrapper import innermost_optimizer
from geartrain.integrations.accelerate.loop_frame import (
    ReadVariables,
    current_stack,
    find_frame,
    first_target,
    is_in_for_statement,
    read_numbers,
)

_NUM_STEPS = 2  # a loop that steps if `index % 4 == 0` has a first step of one batch
_ITERATORS = (GeneratorType, tuple, enumerate, zip, map, itertools.chain, itertools.islice, itertools.cycle)
_MAX_NESTING = 6

_SCHEDULER = "scheduler "
_OWN_LINES = "add geartrain's five lines to the loop"


@dataclass(kw_only=True, eq=False)
class LoaderPass:
    """One iteration over a prepared loader, for which Accelerate gives the batches.

    Attributes:
        loader: The result of `prepare`, also if the script iterates over that of `skip_first_batches`.
        order: The `SampleOrder` when it began, or why the job cannot read this loader.
        sampler: The state of the script's own sampler or stream at that time, if it has one.
        index: The batches of the epoch that were given or skipped.
        num_unused: The batches that were given, less the backward passes.
        starts_workers: Whether the loader had no persistent workers yet.
        iterator: Returns the script's, without keeping it alive after a `break`.
        callers: The frames that have asked for the last batch, each with the offset of that instruction.
    """

    loader: Any
    epoch: int
    order: list[Any] | Exception
    index: int
    starts_workers: bool
    num_unused: int = 0
    sampler: SamplerState | None = None
    iterator: Callable[[], object] = lambda: None
    callers: dict[FrameType, int] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class ObservedLoop:
    """What the first steps have shown.

    Attributes:
        code: That of the function with the loop.
        counts_batches: Whether the loop depends on its number of iterations, so that it must get all of each step.
        batch_counters: The variables that grow with each batch, also if only the code after the loop reads them.
        index: The variable to which `enumerate` assigns and its first value, if the loop reads it.
    """

    accelerator: Any
    loader: Any
    model: nn.Module
    optimizer: Any
    schedulers: Sequence[Any]
    num_microbatches: int
    counts_batches: bool
    batch_counters: frozenset[str]
    index: tuple[str, int] | None
    code: CodeType


class _WeightCopy:
    """A tensor that may be a moving average of a weight, as it is now."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = weakref.ref(tensor)
        self._state = self._describe()

    def _describe(self) -> tuple[int, float] | None:
        tensor = self._tensor()
        # A write to `data` keeps the version.
        return None if tensor is None else (tensor_version(tensor), tensor.detach().sum().nan_to_num().item())

    def has_changed(self) -> bool:
        return self._describe() not in (None, self._state)


def _find_copies(optimizer: Any) -> list[_WeightCopy]:
    largest = max((each for each in optimizer_parameters(optimizer) if each.requires_grad), key=Tensor.numel)
    trained = {id(each) for parameter in optimizer_parameters(optimizer) for each in (parameter, parameter.grad)}
    return [
        _WeightCopy(each)
        for each in _find_objects(Tensor)
        if type(each) in (Tensor, nn.Parameter) and not (each.is_nested or each.is_meta or each.is_inference())
        if each.shape == largest.shape and each.is_floating_point() and id(each) not in trained
    ]


class FirstSteps:
    """Create it at the first `accelerator.backward`. All methods raise `StrategyError` if the loop cannot be shared.

    Args:
        passes: Those that the script has begun and not ended.
    """

    def __init__(self, accelerator: Any, passes: Sequence[LoaderPass]) -> None:
        self.accelerator = accelerator
        self.optimizer = _only_optimizer(accelerator)
        self._pass = _only_pass(passes)
        self.loader = self._pass.loader
        frame = next((each for each in current_stack() if each in self._pass.callers), None)
        if frame is None:
            raise StrategyError("the script reads its batches in another thread.\n  loop over the prepared loader")
        self._code = frame.f_code

        objects = _find_objects(Optimizer, LRScheduler, enumerate, zip, itertools.islice, itertools.cycle)
        self._check_other_optimizers(objects)
        self._schedulers = self._find_schedulers(objects)
        readers = {type(each) for each in objects if _reads_from(each, self._pass.iterator())}
        if itertools.cycle in readers:
            raise StrategyError(
                "itertools.cycle repeats the batches of the first epoch.\n  loop over the loader in `while True`"
            )
        self._counter: str | None = None
        self._index: tuple[str, int] | None = None
        offset = self._pass.callers[frame]
        if readers - {enumerate} or not is_in_for_statement(frame.f_code, offset):
            self._counter = "by asking for each one"
        elif readers and (name := first_target(frame.f_code, offset)) and read_numbers(frame).get(name) in (0, 1):
            self._index = (name, int(read_numbers(frame)[name]))

        self._step_sizes: list[int] = []
        self._num_passes = 0
        self._last_batch: tuple[LoaderPass, int] | None = None
        self._has_accumulated = False  # with `accelerator.accumulate`
        self._counts: dict[str, float] = {}  # at the previous backward pass
        self._batch_counters: set[str] = set()
        self._copies: list[_WeightCopy] = []
        self._averages_each_batch = False
        self._reads = ReadVariables(frame)

    def _check_other_optimizers(self, objects: Sequence[Any]) -> None:
        own = set(optimizer_parameters(self.optimizer))
        for other in objects:
            if isinstance(other, Optimizer) and not _has_only(other, own):
                raise StrategyError(f"the script has a second optimizer.\n  {_OWN_LINES}, and attach both")

    def _find_schedulers(self, objects: Sequence[Any]) -> list[Any]:
        """Scripts need not prepare them."""
        optimizer = innermost_optimizer(self.optimizer)
        found = [
            each
            for each in objects
            if isinstance(each, LRScheduler) and innermost_optimizer(vars(each).get("optimizer", each)) is optimizer
        ]
        parts = [part for each in found for part in getattr(each, "_schedulers", ())]
        prepared = self.accelerator._schedulers
        known = [*parts, *map(unwrap_scheduler, prepared)]
        others = sorted((each for each in found if each not in known), key=lambda each: type(each).__name__)
        return [*prepared, *others]

    def on_backward(self, passes: Sequence[LoaderPass]) -> None:
        """Call before each backward pass, including the first."""
        current = _only_pass(passes)
        if current.loader is not self.loader:
            raise StrategyError("the script trains on several loaders.\n  join their datasets in one")
        if self._last_batch == (current, current.index):
            if current.num_unused > 0:
                raise StrategyError(
                    "the loop reads several batches before it trains on them.\n"
                    "  take each batch just before its backward pass"
                )
            raise StrategyError(f"the loop runs several backward passes on one batch.\n  {_OWN_LINES}")
        if self._last_batch is not None and self._last_batch[0] is current and self._last_batch[1] + 1 < current.index:
            raise StrategyError(f"the loop takes several batches for one backward pass.\n  {_OWN_LINES}")
        self._last_batch = (current, current.index)
        current.num_unused -= 1
        self._has_accumulated |= not self.accelerator.sync_gradients

        frame = find_frame(self._code)
        numbers = {} if frame is None else read_numbers(frame)
        counts: dict[str, float] = {name: value for name, value in numbers.items() if type(value) is int}
        for index, scheduler in enumerate(self._schedulers):
            counts[f"{_SCHEDULER}{index}"] = getattr(unwrap_scheduler(scheduler), "last_epoch", 0)
        if self._num_passes > 0:  # no update lies between the two
            self._batch_counters |= {name for name, count in counts.items() if count > self._counts.get(name, count)}
        self._counts = counts
        if self.num_steps == _NUM_STEPS - 1 and self._num_passes < 2:
            if self._num_passes == 1:
                self._averages_each_batch = any(copy.has_changed() for copy in self._copies)
            elif self._step_sizes != [1] or self._has_accumulated:
                self._copies = _find_copies(self.optimizer)
        self._num_passes += 1

    def on_update(self) -> None:
        """Call when the optimizer steps."""
        if self._num_passes == 0:
            raise StrategyError(f"the loop steps its optimizer without a new backward pass.\n  {_OWN_LINES}")
        self._step_sizes.append(self._num_passes)
        self._num_passes = 0

    @property
    def num_steps(self) -> int:
        """Those so far."""
        return len(self._step_sizes)

    def result(self) -> ObservedLoop | None:
        """Return None unless the loop has just completed enough steps."""
        if len(self._step_sizes) < _NUM_STEPS or self._num_passes > 0:
            return None
        self.close()
        size = self._accumulation()
        counter = self._find_counter() if size > 1 else None
        if counter is not None and getattr(self.loader.batch_sampler, "batch_size", self.loader.batch_size) == 1:
            raise StrategyError(
                f"the loop counts its batches {counter}, and a batch of one cannot be divided.\n"
                "  use larger batches, or use accelerator.accumulate and count under accelerator.sync_gradients"
            )
        return ObservedLoop(
            accelerator=self.accelerator,
            loader=self.loader,
            model=self._trained_model(),
            optimizer=self.optimizer,
            schedulers=self._schedulers,
            num_microbatches=size,
            counts_batches=counter is not None,
            batch_counters=frozenset(self._batch_counters),
            index=self._index if self._index is not None and self._index[0] in self._reads else None,
            code=self._code,
        )

    def _accumulation(self) -> int:
        state = self.accelerator.gradient_state
        if self._has_accumulated and state.sync_with_dataloader:
            return int(state.num_steps)
        size = self._step_sizes[-1]
        try:
            has_short_step = len(self.loader) % size > 0
        except TypeError:
            has_short_step = size > 1
        if has_short_step or set(self._step_sizes) != {size} or state.num_steps not in (1, size):
            raise StrategyError(
                "the loop accumulates gradients by itself, in steps of unequal sizes.\n"
                "  use accelerator.accumulate with its default options"
            )
        return size

    def _find_counter(self) -> str | None:
        """Describe how the loop counts batches. With fewer iterations, it would stop or lower its rate too late."""
        for name in sorted(self._batch_counters):
            if name.startswith(_SCHEDULER):
                return "with its scheduler"
            if "." in name or name in self._reads:
                return f"in `{name.removeprefix('global.')}`"
        if self._averages_each_batch:
            return "with a moving average of the weights"
        if not (self._has_accumulated and self.accelerator.gradient_state.sync_with_dataloader):
            return "to accumulate gradients"
        return self._counter

    def _trained_model(self) -> nn.Module:
        trained = optimizer_parameters(self.optimizer)
        modules = [model for model in self.accelerator._models if not set(trained).isdisjoint(model.parameters())]
        prepared = {parameter for model in modules for parameter in model.parameters()}
        if others := [parameter for parameter in trained if parameter not in prepared]:
            modules.append(nn.ParameterList(others))
        return modules[0] if len(modules) == 1 else nn.ModuleList(modules)

    def close(self) -> None:
        """Stop watching the loop."""
        self._reads.close()


def _only_optimizer(accelerator: Any) -> Any:
    count = len(accelerator._optimizers)
    if count == 0:
        raise StrategyError("the script has not prepared its optimizer.\n  give it to accelerator.prepare")
    if count > 1:
        raise StrategyError(f"the script has {count} optimizers.\n  {_OWN_LINES}, and attach all")
    return accelerator._optimizers[0]


def _only_pass(passes: Sequence[LoaderPass]) -> LoaderPass:
    if not passes:
        raise StrategyError(
            "the loop does not take its batches from a prepared loader.\n  give the loader to accelerator.prepare"
        )
    if len(passes) > 1:
        raise StrategyError("the loop reads several loaders at once.\n  join their datasets in one")
    return passes[0]


def _has_only(optimizer: Optimizer, parameters: set[Any]) -> bool:
    groups = vars(optimizer).get("param_groups", ())  # a wrapper has none of its own
    return all(parameter in parameters for group in groups for parameter in group["params"])


def _find_objects(*classes: type) -> list[Any]:
    # Avoid `isinstance`, which can run arbitrary code on proxies and lazy modules.
    return [each for each in gc.get_objects() if issubclass(type(each), classes)]


def _reads_from(reader: object, iterator: object, depth: int = _MAX_NESTING) -> bool:
    if depth == 0 or type(reader) not in _ITERATORS:
        return False
    return any(each is iterator or _reads_from(each, iterator, depth - 1) for each in gc.get_referents(reader))
