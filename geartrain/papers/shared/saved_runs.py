"""Keeps finished training runs, so that long experiments resume and share their baselines."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from filelock import FileLock
from pydantic import BaseModel, ValidationError

from geartrain.common.output_files import make_folder, write_files_into_folder
from geartrain.common.user_folders import cache_folder
from geartrain.core.results.run_result import RunResult
from geartrain.core.trace.run_files import pretty_json
from geartrain.papers.shared.fingerprint import changed_values


class _SavedRun(BaseModel):
    fingerprint: dict[str, float]
    result: RunResult


def saved_runs_folder() -> Path:
    """Return the folder of the saved runs, which all versions of the code share."""
    return cache_folder() / "papers"


def load_or_train(
    folder: Path,
    description: str,
    fingerprint: Mapping[str, float],
    train: Callable[[], RunResult],
    is_usable: Callable[[RunResult], bool] = lambda result: True,
) -> RunResult:
    """Return the run that is saved under `description` with this fingerprint, or else call `train` and save its result.

    If another process is training the same run, this waits for its result. `is_usable` can reject a saved run,
    such as one that was stopped too early.
    """
    path = folder / f"{hashlib.sha256(description.encode()).hexdigest()[:32]}.json"
    make_folder(folder)
    with FileLock(path.with_suffix(".lock")):
        with suppress(FileNotFoundError, ValidationError):  # the latter if results had another format then
            saved = _SavedRun.model_validate_json(path.read_bytes())
            if not changed_values(saved.fingerprint, fingerprint) and is_usable(saved.result):
                return saved.result
        result = train()
        saved = _SavedRun(fingerprint=dict(fingerprint), result=result)
        write_files_into_folder(folder, {path.name: pretty_json(saved.model_dump())})
        return result
