"""The checkpoints that a job writes of a user's loop, so that a script without any can be resumed."""

from __future__ import annotations

import atexit
import dis
import inspect
import logging
import math
import os
import re
import sys
import threading
import time
import traceback
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

from torch.amp.grad_scaler import GradScaler

from geartrain.attach.checkpoints.loop_state import LoopState
from geartrain.attach.steps import StepDriver, StepObserver
from geartrain.checkpoint.files import (
    checkpoint_path,
    find_last_valid_checkpoint,
    latest_checkpoint,
    list_checkpoints,
    rank_folder,
    read_checkpoint_metadata,
    remove_checkpoints_after,
)
from geartrain.checkpoint.finished_runs import IGNORE_FILE, early_stop_file, list_finished_run, remove_run
from geartrain.checkpoint.retention import Retention
from geartrain.checkpoint.retry import CheckpointRetry
from geartrain.checkpoint.script_runs import list_runs, lock_run, run_folder, worker_folder, write_checkpoint
from geartrain.checkpoint.serialization import read_state, report_invalid_state
from geartrain.common.errors import (
    ConfigurationError,
    GeartrainError,
    NonFiniteLossError,
    RunError,
    UnitError,
    describe_error,
)
from geartrain.common.output_files import lock_folder, wrap_write_errors
from geartrain.common.storage import parse_location
from geartrain.common.units import parse_time
from geartrain.pool.environment import END_FILE_VARIABLE, may_train_alone, resume_setting

logger = logging.getLogger(__name__)

DEFAULT_PARENT = ".geartrain"
_DEFAULT_INTERVAL = "10 min"
_SECONDS_BETWEEN_AGREEMENTS = 2.0  # on whether a checkpoint is due, if a launch has several workers

_finished_jobs = Counter[Path]()
"""The jobs of this process so far, by their default folder. A script's second job must not resume its first."""


@dataclass(frozen=True, kw_only=True)
class LoopCheckpointOptions:
    """The arguments of `attach` that concern checkpoints.

    Attributes:
        parent: The folder of the script's runs, or None for the default.
        every_steps, every_seconds: The interval, of which one is infinite.
        resume: Whether to continue the last run, or the folder of the run to continue.
    """

    parent: Path | None
    every_steps: float
    every_seconds: float
    resume: bool | Path

    @classmethod
    def parse(cls, folder: object, every: object, resume: object) -> LoopCheckpointOptions:
        """Raises `ConfigurationError` if an argument is invalid."""
        if not isinstance(folder, str | os.PathLike | None):
            raise ConfigurationError(f"checkpoint_dir must be the path of a folder, got {folder!r}")
        if not isinstance(resume, bool | str | os.PathLike):
            raise ConfigurationError(f"resume must be True, False or the folder of a run, got {resume!r}")
        every_steps = math.inf
        every_seconds = math.inf
        if type(every) is int:
            every_steps = every
        elif isinstance(every, str | None):
            with suppress(UnitError):
                every_seconds = parse_time(_DEFAULT_INTERVAL if every is None else every)
        if not 0 < min(every_steps, every_seconds) < math.inf:
            raise ConfigurationError(
                f'checkpoint_every must be a number of steps, a duration such as "30 min", or 0; got {every!r}'
            )
        return cls(
            parent=None if folder is None else _absolute(folder),
            every_steps=every_steps,
            every_seconds=every_seconds,
            resume=resume if isinstance(resume, bool) else _absolute(resume),
        )


def _absolute(location: str | os.PathLike[Any]) -> Path:
    return parse_location(os.fspath(location)).absolute()  # the script may change its working directory


def _default_parent() -> Path:
    name = re.sub(r"[^\w.-]", "", Path(sys.argv[0]).stem).lstrip(".-") if sys.argv else ""
    return Path(DEFAULT_PARENT, name or "script").absolute()


class LoopCheckpointer(StepObserver):
    """Resumes a run if the user has asked for that, and saves periodically and when the loop stops."""

    def __init__(self, driver: StepDriver, scaler: GradScaler | None, options: LoopCheckpointOptions) -> None:
        self._driver = driver
        self._scaler = scaler
        self._options = options
        self._rank = driver.ctx.rank
        self._script_parent = _default_parent()
        self._parent = options.parent or self._script_parent
        self._resume = options.resume
        if options.parent is None and (count := _finished_jobs[self._parent]):
            self._parent = self._parent.with_name(f"{self._parent.name}-job-{count + 1}")
            self._resume = bool(options.resume)
        self._lock = ExitStack()
        self._run: Path | None = None  # from the first step on, while checkpoints are written
        self._retry = CheckpointRetry()

    @property
    def resumes(self) -> bool:
        return bool(self._resume)

    @property
    def _is_temporary(self) -> bool:
        """Whether nobody has chosen the folder, so that the checkpoints only serve to complete the job."""
        return self._options.parent is None

    def _on_any_worker(self, condition: bool) -> bool:
        return any(self._driver.workers.all_gather(condition))

    def _say(self, message: str, *args: object) -> None:
        if self._rank == 0:
            logger.warning(message, *args)

    # --- the start ---

    def start(self) -> None:
        run = self._lock_run()
        if run is None:
            return
        self._state = LoopState(self._driver, self._scaler)
        if self._resume:
            self._load_last_checkpoint(run)
        self._run = run
        self._saved_step = self._driver.step
        self._agreed_step = self._driver.step
        self._next_agreement = self._driver.step + 1
        self._saved_time = time.monotonic()
        self._agreed_time = self._saved_time

    def _lock_run(self) -> Path | None:
        number = 0
        error = None
        if self._rank == 0:
            try:
                number = self._lock_run_on_first_worker()
            except GeartrainError as raised:
                error = raised
        number = int(self._driver.workers.all_gather(number)[0])
        if number > 0:
            return self._resume if not isinstance(self._resume, bool) else run_folder(self._parent, number)
        if self._resume or not self._is_temporary:
            raise error or ConfigurationError("the first worker cannot use the folder for checkpoints, and says why")
        reason = str(error).partition("\n")[0]
        self._say("This job saves no checkpoints: %s; give attach another checkpoint_dir", reason)
        return None

    def _lock_run_on_first_worker(self) -> int:
        if not isinstance(self._resume, bool):
            if not list_checkpoints(self._resume):
                raise ConfigurationError(
                    f"{str(self._resume)!r} has no checkpoint to resume\n"
                    f"  give the folder of a run, such as {str(run_folder(self._parent, 1))!r}"
                )
            self._lock.enter_context(lock_folder(self._resume))
            return 1
        number = lock_run(self._parent, self._lock, resume=self._resume)
        if self._is_temporary:
            with wrap_write_errors(self._parent):
                (self._parent / IGNORE_FILE).write_text("*\n")
        return number

    def _describe_run(self) -> dict[str, Any]:
        """Return what must not change when a run is resumed."""
        shards = self._driver.ctx.num_workers if self._state.is_sharded else 1
        return {"strategy": str(self._driver.strategy), "batch": self._driver.progress.plan.batch, "shards": shards}

    def _load_last_checkpoint(self, run: Path) -> None:
        step = self._last_complete_step(run)
        if step is None:
            others = [run_folder(self._parent, number) for number in list_runs(self._parent)]
            earlier = [folder for folder in others if list_checkpoints(folder)]
            hint = f"; to resume an earlier run, give its folder, such as {earlier[-1]}" if earlier else ""
            self._say("The last run has no checkpoint, so this one starts at step %d%s", self._driver.step + 1, hint)
            return
        if step <= self._driver.step:  # the script has loaded a later one of its own
            return
        first = checkpoint_path(run, step)
        own = checkpoint_path(worker_folder(run, self._rank), step)
        checkpoint = own if own in list_checkpoints(own.parent) else first
        metadata = read_checkpoint_metadata(checkpoint)
        metadata.verify_checksums()
        if differences := [(key, value) for key, value in self._describe_run().items() if metadata.run[key] != value]:
            details = "; ".join(f"{key} {metadata.run[key]!r}, here {value!r}" for key, value in differences)
            raise ConfigurationError(
                f"the checkpoint {str(first)!r} is from another run: {details}.\n"
                "  resume with the options that it was saved with, or start a new run"
            )
        with report_invalid_state(checkpoint):
            state = read_state(rank_folder(checkpoint, 0))
            if "model" not in state:
                state = read_state(rank_folder(first, 0)) | state
            self._state.load_state_dict(state, checkpoint)
        with wrap_write_errors(own.parent):
            remove_checkpoints_after(own.parent, step)
        self._say("Resuming after step %d from %s", step, first)
        # A script that always passes `resume=True` with its own folder may stop after some hours, to go on later.
        stop_file = early_stop_file(run, step)
        if (self._is_temporary or resume_setting()) and self._on_any_worker(stop_file.exists()):
            self._say(
                "The script had stopped its training there, so it trains no further; to go on, delete %s", stop_file
            )
            self._driver.progress.stop()

    def _last_complete_step(self, run: Path) -> int | None:
        """Return the step of the first worker's last checkpoint, or with shards, of the last that all workers have."""
        folder = worker_folder(run, self._rank)
        is_needed = self._rank == 0 or self._state.is_sharded
        last = latest_checkpoint(folder) if is_needed else None
        own_step = 0 if last is None else read_checkpoint_metadata(last).step
        steps = self._driver.workers.all_gather(own_step)
        step = int(min(steps) if self._state.is_sharded else steps[0])
        if self._state.is_sharded:  # after a crash, workers may have saved different steps
            saved = list_checkpoints(folder)
            candidates = [int(path.name.removeprefix("step-")) for path in saved]
            while step > 0 and self._on_any_worker(step not in candidates):
                step = int(
                    min(self._driver.workers.all_gather(max((each for each in candidates if each < step), default=0)))
                )
        if step == 0 and self._on_any_worker(is_needed and bool(list_checkpoints(folder))):
            _, problems = find_last_valid_checkpoint(folder)
            reason = problems[0] if problems else f"{str(run)!r} has checkpoints, but none is complete"
            raise ConfigurationError("cannot resume: {}\n  restore it from a copy, or start a new run", reason)
        return step or None

    # --- periodic checkpoints ---

    def before_step(self) -> None:
        if self._run is None:
            return
        self._state.begin_step()
        step = self._driver.step
        if step == self._saved_step:
            return
        if not (self._is_due_by_time() or step % self._options.every_steps == 0):
            return
        error = self._save(self._run)
        self._saved_time = time.monotonic()
        if error is not None:
            self._retry.note_failure(error)
        if not self._on_any_worker(error is not None):
            with suppress(OSError):
                Retention().remove_others(worker_folder(self._run, self._rank))

    def _is_due_by_time(self) -> bool:
        """Workers must decide alike. Their collective waits for the device, so fast loops run it only now and then."""
        step = self._driver.step
        if step < self._next_agreement:
            return False
        now = time.monotonic()
        is_due = self._on_any_worker(self._retry.take_due() or now >= self._saved_time + self._options.every_seconds)
        if self._driver.ctx.num_workers > 1:
            num_steps = step - self._agreed_step
            is_frequent = self._on_any_worker(now - self._agreed_time < _SECONDS_BETWEEN_AGREEMENTS / 2)
            self._next_agreement = step + (2 * num_steps if is_frequent else max(1, num_steps // 2))
            self._agreed_step = step
            self._agreed_time = now
        return is_due

    def _save(self, run: Path) -> GeartrainError | None:
        """Write this worker's checkpoint of the current step. Return the error if that has failed."""
        step = self._driver.step
        try:
            state = self._state.state_dict()
            if problem := self._state.find_problem(state):
                return NonFiniteLossError(f"after {step} steps, {problem}")
            write_checkpoint(worker_folder(run, self._rank), step, state, self._describe_run())
        except GeartrainError as error:
            return error
        except Exception as error:  # under `python`, the script would not have saved here
            if not may_train_alone() or self._driver.ctx.num_workers > 1:
                raise
            return RunError("{}", describe_error(error))
        self._saved_step = step
        self._driver.provider.note_checkpoint(step)
        return None

    # --- the end ---

    def save_before_exit(self) -> None:
        if self._run is None or self._driver.step == self._saved_step:
            return
        error: object = "the loop was interrupted in the middle of an update"
        if not self._driver.dispatcher.is_updating:
            try:
                error = self._save(self._run)
            except RuntimeError as raised:  # the strategy needed another worker, which is gone
                error = raised
        if error is not None:
            logger.warning("Step %d was not saved: %s", self._driver.step, error)
            return
        how = "resume the run" if os.environ.get(END_FILE_VARIABLE) else "run the script with GEARTRAIN_RESUME=1"
        self._say("Saved step %d in %s. To continue from it, %s", self._driver.step, self._run, how)

    def finish(self, *, is_complete: bool) -> None:
        _finished_jobs[self._script_parent] += self._is_temporary
        if self._run is None:
            return
        if is_complete:
            self._save_finished_run(self._run)
        else:
            self.save_before_exit()
        self._run = None

    def _save_finished_run(self, run: Path) -> None:
        """The script may yet fail to save its model."""
        driver = self._driver
        if driver.step != self._saved_step and (error := self._save(run)) is not None:
            logger.warning("Step %d was not saved: %s", driver.step, error)
        if self._rank > 0:
            return
        if not (driver.progress.is_complete or driver.progress.is_range_exhausted):
            with suppress(OSError):
                early_stop_file(run, driver.step).write_bytes(b"")
        if self._is_temporary:
            _remove_after_success(run)

    def close(self) -> None:
        self.save_before_exit()
        self._run = None
        self._lock.close()


def _remove_after_success(run: Path) -> None:
    """Only a script that exits with 0 has saved its model."""
    if end_file := os.environ.get(END_FILE_VARIABLE):
        list_finished_run(Path(end_file).parent, run)
        return
    # Python does not tell its exit handlers of `sys.exit(1)`, so the script must have run to its end.
    # Another thread cannot read the script's frame safely (see `thread_stacks`), so its run stays.
    if threading.current_thread() is threading.main_thread():
        *_, (script, _) = traceback.walk_stack(inspect.currentframe())
        atexit.register(_remove_if_returned, run, script)


def _remove_if_returned(run: Path, script: FrameType) -> None:
    if dis.opname[script.f_code.co_code[script.f_lasti]].startswith("RETURN_"):
        remove_run(run)
