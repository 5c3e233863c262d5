"""The callback that sends the curves of a running training to an experiment tracker."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import UnknownNameError
from geartrain.common.output_files import make_folder
from geartrain.common.storage import exists, parse_location
from geartrain.core.results.run_result import RunResult
from geartrain.trainer.callbacks import Callback, StepMetrics
from geartrain.trainer.trackers.summary import run_summary
from geartrain.trainer.trackers.writers import TRACKER_WRITERS, Point, TrackedRun, TrackerWriter

logger = logging.getLogger(__name__)

TENSORBOARD_DIR = "tensorboard"
"""Name of the subfolder of a run for TensorBoard's events, unless another folder is given."""

PATIENCE_SECONDS = 30.0
"""Seconds after which a call to a tracker counts as hung. Chosen to outlast the retries after a lost packet."""

_MAX_POINTS_PER_REQUEST = 50  # with 20 curves, the 1,000 metrics that MLflow accepts at once


@dataclass(frozen=True)
class TrackerChoice:
    """A tracker's name, and its folder, project or experiment, which is empty for the default."""

    kind: str
    target: str

    @classmethod
    def parse(cls, text: str) -> TrackerChoice:
        """Read "KIND" or "KIND:TARGET". Raises `ConfigurationError` for an unknown tracker or a missing library."""
        kind, _, target = text.partition(":")
        if kind not in TRACKER_WRITERS:
            raise UnknownNameError("tracker", kind, TRACKER_WRITERS)
        TRACKER_WRITERS[kind].import_libraries()
        return cls(kind, target)

    @property
    def needs_run_folder(self) -> bool:
        return self.kind == "tensorboard" and not self.target

    def check(self) -> None:
        """Raise `ConfigurationError` if TensorBoard's own folder cannot be written."""
        if self.kind == "tensorboard" and self.target:
            make_folder(parse_location(self.target))

    def destination(self, name: str, folder: Path | None) -> str | Path:
        """Return the `target` of the writer for the run `name`, whose own files are in `folder`."""
        if self.kind != "tensorboard":
            return self.target
        if self.target:
            return parse_location(self.target).absolute() / name
        assert folder is not None, "checked with the options"
        return folder / TENSORBOARD_DIR


class LiveTracker(Callback):
    """Sends the metrics to a tracker from a thread of its own, so that no failure or delay reaches the training.

    The first problem is logged as a warning. The ID of the tracker's run is saved in checkpoints, so a resumed run
    continues its curves.

    Args:
        run: The tracker's run, unless a checkpoint names another.
        folder: The folder of the run's own files.
    """

    steers = False

    def __init__(self, choice: TrackerChoice, run: TrackedRun, folder: Path | None) -> None:
        self._kind = choice.kind
        self._destination = choice.destination(run.name, folder)
        self._shares_folder = choice.kind == "tensorboard" and bool(choice.target)
        self._has_local_database = TRACKER_WRITERS[choice.kind].has_local_database()
        self._run = run
        self._writer: TrackerWriter | None = None
        self._queue: queue.SimpleQueue[Point | Callable[[], None] | None] = queue.SimpleQueue()
        self._busy_since: float | None = None
        self._has_warned = False
        self._thread = threading.Thread(target=self._serve, name=f"{choice.kind} tracker", daemon=True)
        self._thread.start()

    def state_dict(self) -> dict[str, Any]:
        return {"run_id": self._run.run_id}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._run = replace(self._run, run_id=state["run_id"])

    def on_start(self, step: int) -> None:
        self._queue.put(lambda: self._start(step))

    def on_log(self, metrics: StepMetrics) -> None:
        self._queue.put(Point(metrics.step, curve_values(metrics), time.time()))
        if self._is_hung():
            self._warn(f"has not answered for {PATIENCE_SECONDS:.0f} s")

    def close(self, result: RunResult | None) -> None:
        """End the tracker's run, as unfinished without a `result`. Waits for as long as the tracker makes progress."""
        summary = None if result is None or result.error else run_summary(result)
        self._queue.put(lambda: self._writer.close(summary) if self._writer else None)
        self._queue.put(None)
        while self._thread.is_alive():
            if self._is_hung():
                self._warn(f"has not answered for {PATIENCE_SECONDS:.0f} s")
                return
            self._thread.join(0.1)

    def _is_hung(self) -> bool:
        if self._writer is None and self._has_local_database:
            return False  # exiting while its tables are created would leave it unusable for all later runs
        busy_since = self._busy_since
        return busy_since is not None and time.monotonic() - busy_since > PATIENCE_SECONDS

    def _warn(self, problem: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning("%s %s; training is not affected, but its curves may be incomplete", self._kind, problem)

    # --- in the tracker's thread ---

    def _start(self, step: int) -> None:
        if self._writer is None:
            self._writer = TRACKER_WRITERS[self._kind](self._own_destination(step), self._run)
        self._writer.rewind(step)
        if self._writer.last_step > step:
            logger.warning(
                "%s cannot delete points, so it keeps those of the earlier attempt up to step %d",
                self._kind,
                self._writer.last_step,
            )

    def _own_destination(self, step: int) -> str | Path:
        """Return where to write from `step` on. In the folder of another run, TensorBoard would drop its curves."""
        folder = self._destination
        if isinstance(folder, str) or not self._shares_folder:
            return folder
        alternative = folder.with_name(f"{folder.name}-{self._run.run_id[:8]}")
        if exists(alternative) or (step == 0 and exists(folder)):
            return alternative
        return folder

    def _serve(self) -> None:
        points: list[Point] = []
        while True:
            item = self._queue.get()
            if isinstance(item, Point):
                points.append(item)
                # A tracker that is slower than the training gets the waiting points in one request.
                if self._queue.empty() or len(points) == _MAX_POINTS_PER_REQUEST:
                    self._attempt(lambda: self._write(points))
                continue
            self._attempt(lambda: self._write(points))
            if item is None:
                return
            self._attempt(item)

    def _write(self, points: list[Point]) -> None:
        batch = points.copy()
        points.clear()
        if self._writer is not None:
            self._writer.write(batch)

    def _attempt(self, call: Callable[[], None]) -> None:
        self._busy_since = time.monotonic()
        try:
            call()
        except (Exception, SystemExit) as error:  # each library has its own types
            reason = str(error).partition("\n")[0]
            self._warn(f"failed ({type(error).__name__}: {reason})")
        self._busy_since = None


def curve_values(metrics: StepMetrics) -> dict[str, float]:
    """Return the known values of a step, by the names of their curves."""
    values = {}
    for field in fields(metrics):
        value = getattr(metrics, field.name)
        if field.name != "step" and isinstance(value, int | float):
            values[field.name] = float(value)
    for name, value in (metrics.evaluation or {}).items():
        values[f"eval_{name}"] = value
    for name, value in metrics.strategy_metrics.items():
        values[f"strategy/{name}"] = value
    return values
