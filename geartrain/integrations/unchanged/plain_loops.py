"""Finds a script that trains outside any job, so that only the main node goes on with it."""

from __future__ import annotations

import os
import traceback
from pathlib import Path

import torch.distributed as dist

from geartrain.attach.alone import continue_alone, refuse_sharing
from geartrain.attach.pool_script import is_first_training
from geartrain.common.errors import StrategyError
from geartrain.common.library_releases import UnsupportedReleaseError, require_names
from geartrain.pool.processes import is_extra_worker

_PACKAGE_FOLDER = Path(__file__).parents[2]

_TRAINING_METHODS = {
    "transformers/": ("transformers.trainer:Trainer", "train"),
    "lightning/pytorch/": ("lightning.pytorch.trainer.trainer:Trainer", "fit"),
    "pytorch_lightning/": ("pytorch_lightning.trainer.trainer:Trainer", "fit"),
}
"""By a library's folder, the method that `sitecustomize` redirects. A release without it gets here."""

_FIVE_LINES = """\
geartrain: this script has its own training loop, so the machines cannot share
its work. Add these five lines, or run it without `geartrain run`:

    import geartrain as gt                                     # 1
    job = gt.attach(model, optimizer, schedulers=[scheduler])  # 2
    loader = job.shard(loader)                                 # 3
    for epoch in job.epochs(epochs):                           # 4, for range
        ...                                                    # unchanged
    job.finish()                                               # 5

The optimizer was about to step in {place}"""

_REASON = (
    "this script has its own training loop ({place}).\n"
    "  add five lines: `import geartrain as gt`, `job = gt.attach(model, optimizer, schedulers=[scheduler])`, "
    "`loader = job.shard(loader)`, `for epoch in job.epochs(epochs)` and `job.finish()`"
)

_is_checked = False


def check_optimizer_step() -> None:
    """If a script's first optimizer step is outside any job, every machine would train on its own."""
    global _is_checked
    if _is_checked:
        return
    if is_first_training():
        *callers, _, _ = traceback.extract_stack()  # without this function and its hook
        _check_callers(callers)
    _is_checked = True


def _check_callers(callers: list[traceback.FrameSummary]) -> None:
    from geartrain.attach.registry import ATTACHED_LOOPS

    # A library's training, `geartrain.train` and simulations all run below a function of geartrain.
    is_inside = any(Path(caller.filename).is_relative_to(_PACKAGE_FOLDER) for caller in callers)
    if is_inside or ATTACHED_LOOPS.loops_of_this_thread():
        return
    try:
        for folder, (owner, method) in _TRAINING_METHODS.items():
            if any(f"/{folder}" in Path(caller.filename).as_posix() for caller in callers):
                require_names(owner, [method])
    except UnsupportedReleaseError as error:
        continue_alone(error)
        return
    own = [caller for caller in callers if "-packages" not in caller.filename] or callers
    place = f"{own[-1].filename}, line {own[-1].lineno}"
    try:
        refuse_sharing(StrategyError("{}", _REASON.format(place=place)))
    except StrategyError:
        raise SystemExit(_FIVE_LINES.format(place=f"{place}.")) from None
    if is_extra_worker() and not dist.is_initialized():  # it would repeat the training, and write the same files
        os._exit(0)
