"""Stops a script that trains outside any job."""

from __future__ import annotations

import traceback
from pathlib import Path

from geartrain.attach.pool_script import has_open_job
from geartrain.common.library_releases import require_names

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

_uses_geartrain = False


def check_optimizer_step() -> None:
    """Stop a script whose first optimizer step is outside any job, since every machine would train on its own."""
    global _uses_geartrain
    if _uses_geartrain or not has_open_job():
        return
    from geartrain.attach.registry import ATTACHED_LOOPS

    *callers, _, _ = traceback.extract_stack()  # without this function and its hook
    # A library's training, `geartrain.train` and simulations all run below a function of geartrain.
    is_inside = any(Path(caller.filename).is_relative_to(_PACKAGE_FOLDER) for caller in callers)
    if not is_inside and not ATTACHED_LOOPS.loops_of_this_thread():
        for folder, (owner, method) in _TRAINING_METHODS.items():
            if any(f"/{folder}" in Path(caller.filename).as_posix() for caller in callers):
                require_names(owner, [method])
        own = [caller for caller in callers if "-packages" not in caller.filename] or callers
        raise SystemExit(_FIVE_LINES.format(place=f"{own[-1].filename}, line {own[-1].lineno}."))
    _uses_geartrain = True
