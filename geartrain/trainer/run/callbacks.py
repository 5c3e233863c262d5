"""Connects the user's callbacks, the trackers and the progress bar, which live in the calling process, to a trainer."""

from __future__ import annotations

import pickle
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.torch_compat import make_prefix_store
from geartrain.core.results.run_result import RunResult
from geartrain.runtime.launch.launch import LaunchedJob, current_launch
from geartrain.trainer.callbacks import Action, Callback, CallbackList, StepMetrics
from geartrain.trainer.loop.trainer import Trainer
from geartrain.trainer.progress import ProgressDisplay, TrainingProgress
from geartrain.trainer.run.backend import Backend
from geartrain.trainer.run.callback_relay import StoreRelay, relay_callback, serve_from_store
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.run import BaseRun
from geartrain.trainer.trackers.live import LiveTracker
from geartrain.trainer.trackers.summary import run_config
from geartrain.trainer.trackers.writers import TrackedRun


def callbacks_of_rank_zero(launch: LaunchedJob, callbacks: Sequence[Callback]) -> Sequence[Callback]:
    """Return `callbacks` in the first process, which calls them, and stand-ins for those in the others."""
    steering = launch.on_rank_zero(lambda: [callback.steers for callback in callbacks])
    if launch.rank == 0:
        return callbacks
    return tuple(_stand_in(steers=steers) for steers in steering)


def _stand_in(*, steers: bool) -> Callback:
    """Return a callback that only tells its worker to report its steps and, if it `steers`, to await an answer."""
    callback = Callback()
    callback.steers = steers
    return callback


@contextmanager
def relay_from_first_worker(launch: LaunchedJob, trainer: Trainer) -> Iterator[Trainer]:
    """Connect the first worker of a `trainer` from `RunCallbacks.attach` to the callbacks in the first process.

    All processes call this.
    """
    first_worker = 0 if trainer.active_ranks is None else trainer.active_ranks[0]
    if not launch.is_launched or first_worker == 0:
        yield trainer
        return
    store = make_prefix_store(launch.store.clone(), launch.new_prefix())
    if trainer.callbacks and launch.rank == 0:
        guarded = trainer.callbacks[-1]
        assert isinstance(guarded, CallbackList), "`attach` has added it"
        with serve_from_store(guarded, store):
            yield trainer
    elif trainer.callbacks and launch.rank == first_worker:
        steers = any(callback.steers for callback in trainer.callbacks)
        yield replace(trainer, callbacks=(StoreRelay(store, steers=steers),))
    else:
        yield trainer


class _GuardedCallbacks(CallbackList):
    """Keeps the exceptions of callbacks from the workers, and asks them to stop instead.

    Attributes:
        error: The first exception. The callback that raised it is not called again.
        stop_request: The logged step at which a callback first asked to stop.
    """

    def __init__(self, callbacks: Sequence[Callback], *, can_save: bool) -> None:
        super().__init__(callbacks)
        self._can_save = can_save
        self._failed: list[Callback] = []
        self.error: BaseException | None = None
        self.stop_request: int | None = None

    def _call(self, callback: Callback, event: str, *args: Any) -> Any:
        if any(callback is failed for failed in self._failed):
            return None
        try:
            answer = super()._call(callback, event, *args)
            if event == "on_log":
                self._check_action(callback, answer)
            elif event == "state_dict":
                pickle.dumps(answer)  # it has to reach the worker
            return answer
        except BaseException as error:  # also `sys.exit`, which would only end the thread
            if threading.current_thread() is threading.main_thread() and not isinstance(error, Exception | SystemExit):
                raise  # Ctrl-C, a signal or the timeout, which are meant for the worker
            self._failed.append(callback)
            self.error = self.error or error
            return None

    def _check_action(self, callback: Callback, answer: object) -> None:
        # Other values are ignored, since a lambda returns whatever its expression does.
        if answer is True or (isinstance(answer, str) and answer.upper() in Action.__members__):
            raise ConfigurationError(f"a callback returned {answer!r}; return geartrain.Action.STOP or CHECKPOINT")
        if not isinstance(answer, Action):
            return
        if answer and not callback.steers:
            raise ConfigurationError(f"{type(callback).__name__} returned {answer}, but its `steers` is False")
        if Action.CHECKPOINT in answer and not self._can_save:
            raise ConfigurationError("a callback asked for a checkpoint, which needs {}", Option("out"))

    def on_log(self, metrics: StepMetrics) -> Action:
        action = super().on_log(metrics)
        if self.error is not None and self.steers:
            action |= Action.STOP
        if Action.STOP in action and self.stop_request is None:
            self.stop_request = metrics.step
        return action


class RunCallbacks:
    """The callbacks of one training. The caller must close it."""

    def __init__(self, run: BaseRun, options: RunOptions, backend: Backend) -> None:
        self._backend = backend
        self._run = run
        self._options = options
        self._trackers: list[LiveTracker] = []
        self._guarded = _GuardedCallbacks((), can_save=False)

    @contextmanager
    def attach(
        self, trainer: Trainer, result: RunResult, display: ProgressDisplay | None, label: str = ""
    ) -> Iterator[Trainer]:
        """Yield `trainer` with callbacks that it can reach during the block.

        Args:
            result: The run's result before its first step.
            display, label: Where and under which name to show the progress.
        """
        options = self._options
        launch = current_launch(self._run.engine)
        has_observers = launch.on_rank_zero(lambda: bool(options.log_to) or display is not None)
        if launch.rank != 0:
            stand_ins = (*options.callbacks, _stand_in(steers=False)) if has_observers else options.callbacks
            if stand_ins:
                trainer = replace(trainer, callbacks=(*trainer.callbacks, *stand_ins), log_every=options.log_every)
            yield trainer
            return
        if options.callbacks or options.log_to:  # it takes a trace of the model, which a progress bar is not worth
            trainer = replace(trainer, peak_samples_per_second=self._backend.peak_samples_per_second())
        tracked = TrackedRun(self._tracked_name(result), uuid.uuid4().hex, run_config(result))
        self._trackers = [LiveTracker(choice, tracked, options.out) for choice in options.trackers]
        callbacks = [*options.callbacks, *self._trackers]
        if display is not None:
            callbacks.append(TrainingProgress(display, label, result.steps, trainer.steps))
        if not callbacks:
            yield trainer
            return
        can_save = options.out is not None or not options.node_role.owns_run  # the main node's callback gets its wish
        self._guarded = _GuardedCallbacks(callbacks, can_save=can_save)
        connection: AbstractContextManager[Callback]
        if launch.is_launched or self._run.engine == "simulated":  # see `relay_from_first_worker`
            connection = nullcontext(self._guarded)
        else:
            connection = relay_callback(self._guarded)
        with connection as callback:
            yield replace(trainer, callbacks=(*trainer.callbacks, callback), log_every=options.log_every)

    def _tracked_name(self, result: RunResult) -> str:
        options = self._options
        if options.out is None:
            return f"{options.name or result.setup.task}--{time.strftime('%Y%m%d-%H%M%S')}"
        folder = options.out.absolute()
        return f"{folder.parent.name}/{folder.name}" if options.name else folder.name

    @property
    def notes(self) -> list[str]:
        """What the result should say about the callbacks."""
        stop_request = self._guarded.stop_request
        if self._guarded.error is not None:
            return [f"a callback raised {self._guarded.error!r}"]
        if stop_request is not None and stop_request < self._options.steps:
            return [f"a callback asked to stop at step {stop_request} of {self._options.steps}"]
        return []

    def finish(self, result: RunResult) -> RunResult:
        """Give the trackers the saved `result`, and return it. Raises the first exception of a callback, if any."""
        self.close(result)
        if self._guarded.error is not None:
            raise self._guarded.error
        return result

    def close(self, result: RunResult | None = None) -> None:
        """End the trackers' runs, as unfinished without a `result`."""
        while self._trackers:
            self._trackers.pop().close(result)
