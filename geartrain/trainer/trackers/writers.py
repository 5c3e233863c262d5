"""Writes one run to TensorBoard, Weights & Biases or MLflow. Live curves and exports of finished runs share this."""

from __future__ import annotations

import os
import re
import tempfile
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from geartrain.common.errors import ConfigurationError
from geartrain.common.os_features import IS_POSIX
from geartrain.common.redaction import redacted_argv
from geartrain.common.storage import is_remote, write_file
from geartrain.common.written_files import record_file, record_files

DEFAULT_PROJECT = "geartrain"

_UPLOAD_INTERVAL_SECONDS = 10.0  # TensorBoard itself looks for new events every 5 s
_MLFLOW_ID_TAG = "geartrain.run_id"


class Point(NamedTuple):
    """The values of all curves after `step` completed steps, and when they were measured, as `time.time()`."""

    step: int
    values: Mapping[str, float]
    time: float


@dataclass(frozen=True)
class TrackedRun:
    """How a tracker knows a run. Opening the same `run_id` again continues its curves."""

    name: str
    run_id: str
    config: Mapping[str, Any]


def import_library(module: str, package: str) -> Any:
    """Import an optional library. Raises `ConfigurationError` if it is not installed."""
    try:
        return import_module(module)
    except ImportError as error:
        raise ConfigurationError(f"this needs {package}, which is not installed: pip install {package}") from error


class TrackerWriter(ABC):
    """An open run of a tracker. Its methods may block on the network, and raise whatever the library does.

    Args:
        target: The folder of the run's events, the project or the experiment. Empty for the tracker's default.

    Attributes:
        last_step: The last step that the tracker has. `write` skips the steps up to it.
    """

    modules: ClassVar[tuple[str, ...]]
    last_step = 0

    @classmethod
    def has_local_database(cls) -> bool:
        """Return whether a new writer may have to create a database on this machine."""
        return False

    @classmethod
    def import_libraries(cls) -> None:
        """Raise `ConfigurationError` if the tracker's library is not installed."""
        for module in cls.modules:
            import_library(module, cls.modules[0])

    @abstractmethod
    def __init__(self, target: Any, run: TrackedRun) -> None: ...

    def rewind(self, step: int) -> None:
        """Drop the points after `step`, if the tracker can. Otherwise `last_step` stays, and so do those points."""
        return

    def write(self, points: Sequence[Point]) -> None:
        """Add points, in the order of their steps, and make them visible."""
        new_points = [point for point in points if point.step > self.last_step]
        if new_points:
            self.last_step = new_points[-1].step  # even if it fails halfway, since nothing may be written twice
            self._write(new_points)

    @abstractmethod
    def _write(self, points: Sequence[Point]) -> None: ...

    @abstractmethod
    def close(self, results: Mapping[str, float] | None) -> None:
        """End the run with its summary, or as unfinished if `results` is None."""


class TensorBoardWriter(TrackerWriter):
    """Writes one file of events into the folder `target`.

    An object store cannot append. For a URL, the file grows in a temporary folder and is uploaded whole.
    """

    modules = ("tensorboard", "torch.utils.tensorboard")

    def __init__(self, target: Path, run: TrackedRun) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self._config = dict(run.config)
        suffix = f".{uuid.uuid4().hex[:8]}"
        self._staging = tempfile.TemporaryDirectory(prefix="geartrain-") if is_remote(target) else None
        folder = Path(self._staging.name) if self._staging else target
        self._writer: Any = SummaryWriter(str(folder), filename_suffix=suffix)
        (self._file,) = folder.glob(f"events.out.tfevents.*{suffix}")
        self._target_file = target / self._file.name
        self._next_upload_time = 0.0
        if self._staging:
            record_files(target, [self._target_file])  # the run's own record is rewritten by another thread
        else:
            record_file(self._file)

    def rewind(self, step: int) -> None:
        events = import_module("tensorboard.compat.proto.event_pb2")

        # This is what `purge_step` writes. Readers discard all earlier events from that step on.
        restart = events.Event(session_log=events.SessionLog(status=events.SessionLog.START))
        self._writer.file_writer.add_event(restart, step + 1)
        self._writer.flush()
        self.last_step = step

    def _write(self, points: Sequence[Point]) -> None:
        for point in points:
            for name, value in point.values.items():
                self._writer.add_scalar(name, value, point.step, point.time)
        self._writer.flush()
        if time.monotonic() >= self._next_upload_time:
            self._upload()

    def _upload(self) -> None:
        if self._staging:
            write_file(self._target_file, self._file.read_bytes())
            self._next_upload_time = time.monotonic() + _UPLOAD_INTERVAL_SECONDS

    def close(self, results: Mapping[str, float] | None) -> None:
        from torch.utils.tensorboard.summary import hparams

        with self._staging or nullcontext():
            with self._writer:
                if results is not None:
                    values = {f"result/{name}": value for name, value in results.items()}
                    # `add_hparams` would start a second file.
                    for summary in hparams(self._config, values):
                        self._writer.file_writer.add_summary(summary, self.last_step)
                    self._write([Point(self.last_step, values, time.time())])
            self._upload()


class WandbWriter(TrackerWriter):
    """Writes a run of the project `target`. In offline mode it does not know the steps of an earlier attempt."""

    modules = ("wandb",)

    def __init__(self, target: str, run: TrackedRun) -> None:
        wandb = import_module("wandb")
        with redacted_argv():  # W&B uploads the command line
            self._run = wandb.init(
                project=target or os.environ.get("WANDB_PROJECT", DEFAULT_PROJECT),
                id=run.run_id,
                resume="allow",
                name=run.name,
                config=dict(run.config),
                allow_val_change=True,  # a resumed run may have other workers
                reinit="create_new",  # leaves the user's own `wandb.run` alone
                settings=wandb.Settings(console="off", quiet=True),  # it would log each frame of the progress bar
            )
        self.last_step = max(self._run.step - 1, 0)

    def _write(self, points: Sequence[Point]) -> None:
        for point in points:
            self._run.log(dict(point.values), step=point.step, commit=True)

    def close(self, results: Mapping[str, float] | None) -> None:
        self._run.summary.update(dict(results or {}))
        self._run.finish(exit_code=1 if results is None else 0)


class MLflowWriter(TrackerWriter):
    """Writes a run of the experiment `target`. The server chooses the IDs of runs, so ours is a tag."""

    modules = ("mlflow",)

    def __init__(self, target: str, run: TrackedRun) -> None:
        from filelock import FileLock  # slow to import

        # The client, unlike `mlflow.start_run`, leaves the user's own active run alone.
        self._mlflow = import_module("mlflow")
        user = os.getuid() if IS_POSIX else 0
        # Parallel runs that all create MLflow's SQLite database at once would leave it damaged.
        with FileLock(Path(tempfile.gettempdir(), f"geartrain-mlflow-{user}.lock")):
            self._client = self._mlflow.MlflowClient()
            experiment = self._experiment_id(target or os.environ.get("MLFLOW_EXPERIMENT_NAME", DEFAULT_PROJECT))
        earlier = self._client.search_runs([experiment], f"tags.`{_MLFLOW_ID_TAG}` = '{run.run_id}'")
        if earlier:
            self._id = earlier[0].info.run_id
            self._client.update_run(self._id, status="RUNNING")
            history = self._client.get_metric_history(self._id, "step_time")
            self.last_step = max((metric.step for metric in history), default=0)
            return
        self._id = self._client.create_run(experiment, tags={_MLFLOW_ID_TAG: run.run_id}, run_name=run.name).info.run_id
        params = [self._mlflow.entities.Param(name, str(value)) for name, value in run.config.items()]
        self._client.log_batch(self._id, params=params)

    @classmethod
    def has_local_database(cls) -> bool:
        return str(import_module("mlflow").get_tracking_uri()).startswith("sqlite:")

    def _experiment_id(self, name: str) -> Any:
        if self._client.get_experiment_by_name(name) is None:
            try:
                return self._client.create_experiment(name)
            except self._mlflow.MlflowException:
                if self._client.get_experiment_by_name(name) is None:  # else another machine has just created it
                    raise
        return self._client.get_experiment_by_name(name).experiment_id

    def _write(self, points: Sequence[Point]) -> None:
        metrics = []
        for point in points:
            for name, value in point.values.items():
                valid_name = re.sub(r"[^\w./ -]", "_", name)
                metrics.append(self._mlflow.entities.Metric(valid_name, value, int(point.time * 1000), point.step))
        self._client.log_batch(self._id, metrics=metrics)

    def close(self, results: Mapping[str, float] | None) -> None:
        if results:
            values = {f"result/{name}": value for name, value in results.items()}
            self._write([Point(self.last_step, values, time.time())])
        self._client.set_terminated(self._id, "FAILED" if results is None else "FINISHED")


TRACKER_WRITERS: Mapping[str, type[TrackerWriter]] = {
    "mlflow": MLflowWriter,
    "tensorboard": TensorBoardWriter,
    "wandb": WandbWriter,
}
