"""Deletes the temporary checkpoints of a finished loop, once its script has exited with 0. It needs no PyTorch.

Until then, they may be the only copy of the model. A process does not know its own exit code, so under `geartrain run`
the script only lists its runs, and the launcher deletes them.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from geartrain.checkpoint.files import list_checkpoints, readable_checkpoints, remove_checkpoint
from geartrain.common.errors import GeartrainError
from geartrain.common.storage import is_remote, remove_empty_folders

RUN_PREFIX = "run-"
IGNORE_FILE = ".gitignore"

_STOP_PREFIX = "stopped-early-"
_LIST_FILE = "finished-runs"


def early_stop_file(run: Path, steps: int) -> Path:
    """Return the empty file which says that the script has ended its training by itself after `steps` steps."""
    return run / f"{_STOP_PREFIX}{steps:08d}"


def list_finished_run(launch_folder: Path, run: Path) -> None:
    """Leave `run` to `remove_listed_runs`."""
    with suppress(OSError), (launch_folder / _LIST_FILE).open("ab") as file:
        file.write(os.fsencode(run) + b"\0")


def remove_listed_runs(launch_folder: Path) -> bool:
    """Call after the script has exited with 0. Return whether it has listed any."""
    names = []
    with suppress(FileNotFoundError):
        names = (launch_folder / _LIST_FILE).read_bytes().split(b"\0")[:-1]
    for name in names:
        remove_run(Path(os.fsdecode(name)))
    return bool(names)


def remove_run(run: Path) -> None:
    """Delete the checkpoints of all workers, and the folders of the script if this was its only run."""
    if is_remote(run):
        return
    parent = run.parent
    with suppress(OSError, GeartrainError):
        for folder in [*run.glob("worker-*"), run]:
            for checkpoint in readable_checkpoints(folder):
                remove_checkpoint(checkpoint.path)
        for path in run.glob(f"{_STOP_PREFIX}*"):
            path.unlink()
        # Beside other runs, the empty folder shows that the last one has nothing to resume.
        if list(parent.glob(f"{RUN_PREFIX}*")) == [run] and not list_checkpoints(run):
            (parent / IGNORE_FILE).unlink(missing_ok=True)
            remove_empty_folders(parent)
            parent.parent.rmdir()
