"""Replaces some of Accelerate's methods in an unchanged script, and follows the script through them."""

from __future__ import annotations

import enum
import functools
import itertools
import logging
import os
import sys
import weakref
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import torch
from torch import Tensor

from geartrain.attach.alone import continue_alone, refuse_sharing, say_why_alone
from geartrain.attach.attach import resolve_strategy
from geartrain.attach.data.batch_source import BatchSource, order_checksum
from geartrain.attach.data.sampler_probe import check_order_can_be_shared
from geartrain.attach.pool_script import has_open_job, is_started_by_join
from geartrain.attach.registry import ATTACHED_LOOPS
from geartrain.common.errors import StrategyError
from geartrain.common.library_releases import explain_missing_names, require_attributes, require_names
from geartrain.integrations.accelerate.first_steps import FirstSteps, LoaderPass, ObservedLoop
from geartrain.integrations.accelerate.logs import LoggedValues
from geartrain.integrations.accelerate.loop_frame import current_stack
from geartrain.integrations.accelerate.shared_loop import SharedLoop
from geartrain.pool.environment import replace_auto, resume_setting
from geartrain.pool.processes import is_extra_worker

logger = logging.getLogger(__name__)

_OUTPUTS = ("init_trackers", "log", "save", "save_model", "save_state", "load_state")
"""The methods of `Accelerator` that do nothing on another node. It gets its state from the main node."""

_Place = list[tuple[CodeType, int]]


class _ScriptStage(enum.Enum):
    WATCHING = enum.auto()  # until the first steps have been taken
    SHARING = enum.auto()
    OVER = enum.auto()


class AccelerateScript:
    """What the script has done with its accelerators. Each public method replaces the one that it gets first."""

    def __init__(self) -> None:
        self.accelerators = weakref.WeakSet[Any]()
        self._stage = _ScriptStage.WATCHING
        self._passes: list[LoaderPass] = []  # that Accelerate itself serves
        self._read_loaders = weakref.WeakSet[Any]()
        self._first_steps: FirstSteps | None = None
        self._logs: LoggedValues | None = None
        self._shared: SharedLoop | None = None
        self._place: _Place = []  # at which the loop asks for its batches
        self._modes: list[bool] = []  # `training` of the models in the last backward pass

    @contextmanager
    def _or_alone(self) -> Iterator[None]:
        try:
            with explain_missing_names():
                yield
        except Exception as error:
            self._stop_watching()
            if not isinstance(error, StrategyError):
                continue_alone(error)
                return
            refuse_sharing(error)
            if is_extra_worker() and not torch.distributed.is_initialized():  # it would write the same files
                os._exit(0)

    def _stop_watching(self) -> None:
        self._stage = _ScriptStage.OVER
        if self._first_steps is not None:
            self._first_steps.close()
        self._first_steps = None

    # --- batches ---

    def iterate(self, own_batches: Callable[[Any], Any], loader: Any) -> Any:
        """Replace a prepared loader's `__iter__`."""
        starts_workers = loader not in self._read_loaders
        self._read_loaders.add(loader)
        if self._stage is _ScriptStage.OVER or not torch.is_grad_enabled():
            return own_batches(loader)
        prepared = self._find_prepared(loader)
        if prepared is None:
            return own_batches(loader)
        if self._shared is not None:
            if not self._is_training_pass(self._shared, loader, prepared):
                return own_batches(loader)
            return self._shared_batches(self._shared)

        started = LoaderPass(
            loader=prepared,
            epoch=loader.iteration,
            order=[],
            index=_num_skipped(loader),
            starts_workers=starts_workers,
        )
        iterator = self._first_batches(started, own_batches(loader), loader)
        started.iterator = weakref.ref(iterator)
        return iterator

    def _find_prepared(self, loader: Any) -> Any:
        """Return `loader`, or the one of which `skip_first_batches` has made it. None if nothing trains yet."""
        loaders = [each for owner in self.accelerators if owner._optimizers for each in owner._dataloaders]
        if any(each is loader for each in loaders):
            return loader
        return next((each for each in loaders if each.dataset is loader.dataset), None)

    def _first_batches(self, started: LoaderPass, batches: Any, loader: Any) -> Generator[Any, None, None]:
        """Yield Accelerate's own batches, until the job can take over."""
        try:
            source = BatchSource(started.loader, 1)
            started.order = source.current_order()
            started.sampler = source.follow_sampler()
            if source.is_stream:
                batches = self._as_the_job_reads(batches, source, list(started.order))
        except Exception as error:  # it may be a loader for evaluation
            started.order = error
        if self._logs is not None and self._first_steps is not None and self._first_steps.loader is started.loader:
            self._logs.begin_epoch()
        self._passes.append(started)
        try:
            while (shared := self._take_over(started, loader)) is None:
                try:
                    batch = next(batches)
                except StopIteration:
                    return
                started.index += 1
                started.num_unused += 1
                if self._stage is _ScriptStage.WATCHING:
                    started.callers = {frame: frame.f_lasti for frame in current_stack()[1:]}
                yield batch
                del batch
        finally:
            started.callers = {}
            self._passes.remove(started)
        batches.close()
        loader.end()
        self._place = _place_of_callers(shared.loop.code)
        yield from shared.batches()

    def _as_the_job_reads(self, batches: Any, source: BatchSource, order: list[Tensor]) -> Generator[Any, None, None]:
        """The job reads this epoch again, and skips these rows. So they must not depend on what the loop draws."""
        seeds = itertools.count(order_checksum(order))
        with closing(batches):
            while self._stage is _ScriptStage.WATCHING:
                with source.reading_in(order, next(seeds)):
                    taken = list(itertools.islice(batches, 1))
                if not taken:
                    return
                yield taken.pop()
            yield from batches

    def _take_over(self, started: LoaderPass, loader: Any) -> SharedLoop | None:
        first = self._first_steps
        is_epoch_over = loader.end_of_dataloader and started.index > _num_skipped(loader)
        if first is None or first.loader is not started.loader or is_epoch_over:
            return None
        with self._or_alone():
            if not has_open_job():
                self._stop_watching()
                return None
            loop = first.result()
            if loop is None or started.index % loop.num_microbatches:  # a resumed loop may be out of step for an epoch
                return None
            _check_can_share(loop)
            assert self._logs is not None, "the loop has run a backward pass"
            self._shared = SharedLoop(loop, started, self._logs, first.num_steps)
            self._stop_watching()
            self._stage = _ScriptStage.SHARING
        return self._shared

    def _is_training_pass(self, shared: SharedLoop, loader: Any, prepared: Any) -> bool:
        """A script may also evaluate on its training loader, or train another model with it."""
        if prepared is not shared.loop.loader or _num_skipped(loader):
            return False
        optimizers = [each for owner in self.accelerators for each in owner._optimizers]
        if not optimizers or optimizers[-1] is not shared.loop.optimizer:
            return False
        modes = [model.training for model in shared.loop.accelerator._models]
        return _place_of_callers(shared.loop.code) == self._place or (modes == self._modes and not shared.is_in_body)

    def _shared_batches(self, shared: SharedLoop) -> Iterator[Any]:
        assert self._logs is not None, "the loop has run a backward pass"
        self._logs.begin_epoch()
        yield from shared.batches()

    # --- the loop's body ---

    def backward(self, backward: Callable[..., None], accelerator: Any, loss: Tensor, **options: Any) -> None:
        """Replace `Accelerator.backward`."""
        caller = sys._getframe(2)
        if self._stage is _ScriptStage.WATCHING:
            with self._or_alone():
                self._watch_backward(accelerator, loss, caller)
        shared = self._shared
        if shared is not None and not shared.has_batch:
            self._end_job(StrategyError("the script now trains on other data, or another model"))
            shared = None
        if shared is None:
            backward(accelerator, loss, **options)
            return
        self._modes = [model.training for model in accelerator._models]
        ends_step = shared.before_backward(loss, caller)
        backward(accelerator, loss, **options)
        if ends_step:
            shared.after_last_backward()

    def _watch_backward(self, accelerator: Any, loss: Tensor, caller: FrameType) -> None:
        if not has_open_job() or ATTACHED_LOOPS.loops_of_this_thread():  # the script has geartrain's lines
            self._stop_watching()
            return
        if int(os.environ.get("WORLD_SIZE", "1")) > 1:
            raise StrategyError("the script runs in several processes here.\n  start one process on each machine")
        passes = [each for each in self._passes if each.callers]
        if self._first_steps is not None and self._first_steps.optimizer not in accelerator._optimizers:
            self._first_steps.close()  # the script has begun anew, as after running out of memory
            self._first_steps = None
        if self._first_steps is None or self._logs is None:
            self._first_steps = FirstSteps(accelerator, passes)
            self._logs = LoggedValues(accelerator, self._first_steps.loader)
            if resume_setting() and not is_started_by_join():
                logger.warning("An Accelerate script resumes by its own options, so it starts as they say")
        self._first_steps.on_backward(passes)
        self._logs.add_pass(loss, caller, ends_step=False)

    def step(self, step: Callable[..., Any], optimizer: Any, *args: Any, **options: Any) -> Any:
        """Replace a prepared optimizer's `step`. It counts as a function of geartrain for `plain_loops`."""
        if self._stage is _ScriptStage.WATCHING and optimizer.gradient_state.sync_gradients:
            with self._or_alone():
                self._watch_update(optimizer)
        return step(optimizer, *args, **options)

    def _watch_update(self, optimizer: Any) -> None:
        if self._first_steps is not None and self._logs is not None:
            self._first_steps.on_update()
            self._logs.end_step()
        elif not has_open_job() or ATTACHED_LOOPS.loops_of_this_thread():
            self._stop_watching()
        elif any(optimizer in owner._optimizers for owner in self.accelerators) and _has_gradients(optimizer):
            raise StrategyError("the loop calls loss.backward.\n  call accelerator.backward(loss)")

    def unscale_gradients(self, unscale: Callable[..., None], accelerator: Any, *args: Any, **options: Any) -> None:
        """Replace that of `Accelerator`. A scaler refuses a second call if no update has followed the first."""
        if self._shared is None or not self._shared.is_void:
            unscale(accelerator, *args, **options)

    # --- outputs, and the end ---

    def log(self, log: Callable[..., None], accelerator: Any, values: Any, *args: Any, **options: Any) -> None:
        """Replace `Accelerator.log`."""
        if self._shared is not None and self._shared.is_void:
            return
        log(accelerator, values if self._logs is None else self._logs.correct(values), *args, **options)

    def save_state(self, save: Callable[..., Any], accelerator: Any, *args: Any, **options: Any) -> Any:
        """Replace `Accelerator.save_state`."""
        if self._shared is not None:
            self._shared.update_weights()
        return save(accelerator, *args, **options)

    def end_training(self, end: Callable[..., None], accelerator: Any) -> None:
        """Replace `Accelerator.end_training`."""
        if self._shared is not None and not self._shared.is_in_body:
            self._end_job(None)
        end(accelerator)

    def _end_job(self, reason: StrategyError | None) -> None:
        shared, self._shared = self._shared, None
        assert shared is not None, "the job has begun"
        self._stage = _ScriptStage.OVER
        if reason is not None:
            self._logs = None
            if not is_started_by_join():
                say_why_alone(reason, shared.step)
        shared.finish()


def _check_can_share(loop: ObservedLoop) -> None:
    strategy = resolve_strategy(replace_auto(None))
    if strategy.effect in ("local", "gossip"):
        raise StrategyError(
            f"{strategy.name} must average the machines' models before the script saves them.\n"
            "  add geartrain's five lines to the loop, or choose another strategy"
        )
    if getattr(loop.loader, "use_stateful_dataloader", False):
        raise StrategyError("a stateful loader would save a wrong position.\n  resume with skip_first_batches")
    check_order_can_be_shared(BatchSource(loop.loader, 1), loop.model)


def _num_skipped(loader: Any) -> int:
    return int(getattr(loader.batch_sampler, "skip_batches", 0) or loader.skip_batches)


def _has_gradients(optimizer: Any) -> bool:
    return any(parameter.grad is not None for group in optimizer.param_groups for parameter in group["params"])


def _place_of_callers(code: CodeType) -> _Place:
    """Return the lines of the loop's function, which has this code, and of those that have called it."""
    frames = itertools.dropwhile(lambda frame: frame.f_code is not code, current_stack())
    return [(frame.f_code, frame.f_lineno) for frame in frames]


def _replace(owner: type, name: str, method: Callable[..., Any], applies: Callable[[Any], bool]) -> None:
    original = getattr(owner, name)

    @functools.wraps(original)
    def replaced(self: Any, *args: Any, **options: Any) -> Any:
        if applies(self):
            return method(original, self, *args, **options)
        return original(self, *args, **options)

    setattr(owner, name, replaced)


@functools.cache
def _script() -> AccelerateScript:
    from accelerate import Accelerator
    from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
    from accelerate.optimizer import AcceleratedOptimizer

    script = AccelerateScript()
    is_watched = script.accelerators.__contains__
    for name in ("backward", "unscale_gradients", "log", "save_state", "end_training"):
        _replace(Accelerator, name, getattr(script, name), is_watched)
    _replace(AcceleratedOptimizer, "step", script.step, lambda optimizer: True)
    for loader_class in (DataLoaderShard, DataLoaderDispatcher):
        _replace(loader_class, "__iter__", script.iterate, lambda loader: True)
    if is_started_by_join():
        Accelerator.is_main_process = property(lambda accelerator: False)
        for name in _OUTPUTS:
            _replace(Accelerator, name, lambda *args, **options: None, is_watched)
    return script


def watch(accelerator: Any) -> None:
    """Follow what the script does with a new accelerator."""
    try:
        require_attributes(accelerator, ["_optimizers", "_schedulers", "_models", "_dataloaders", "step", "trackers"])
        require_names("accelerate.state:GradientState", ["_set_sync_gradients"])
        with explain_missing_names():
            _script().accelerators.add(accelerator)
    except Exception as error:
        continue_alone(error)
    if is_started_by_join() and accelerator.project_dir:  # only the main process creates it, but all look into it
        folder = Path(accelerator.project_dir).resolve()
        if folder.is_relative_to(Path.cwd().resolve()):
            with suppress(OSError):
                folder.mkdir(parents=True, exist_ok=True)
