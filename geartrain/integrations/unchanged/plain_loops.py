"""Finds a script that trains outside any job, so that only the main node goes on with it."""

from __future__ import annotations

import gc
import os
import traceback
import weakref
from collections import deque
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.attach.alone import continue_alone, refuse_sharing
from geartrain.attach.pool_script import is_first_training
from geartrain.common.errors import StrategyError
from geartrain.common.library_releases import UnsupportedReleaseError, require_names
from geartrain.pool.processes import is_extra_worker

_PACKAGE_FOLDER = Path(__file__).parents[2]
_STARTUP_FOLDER = Path(__file__).parents[1] / "startup"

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

_NO_OPTIMIZER = (
    "this script updates its weights without an optimizer ({place}).\n"
    "  use one of torch.optim, and add geartrain's five lines to the loop"
)

_is_checked = False
_first_weight: tuple[weakref.ref[Tensor], float] | None = None  # with its norm in the first backward pass


def check_optimizer_step() -> None:
    """If a script's first optimizer step is outside any job, every machine would train on its own."""
    global _is_checked
    if _is_checked:
        return
    if is_first_training():
        *callers, _, _ = traceback.extract_stack()  # without this function and its hook
        _check_callers(callers)
    _is_checked = True


def check_backward(loss: object) -> bool:
    """Find weights that change although no optimizer exists. Return whether to call this for the next pass too."""
    global _first_weight
    if _is_checked or not is_first_training():
        return False
    *callers, _, _ = traceback.extract_stack()
    if _is_inside_job(callers):
        return False
    weight = None if _first_weight is None else _first_weight[0]()
    if _first_weight is None or weight is None:
        if (weight := _nearest_weight(loss)) is not None:
            _first_weight = (weakref.ref(weight), _norm(weight))
        return True
    if _norm(weight) == _first_weight[1]:  # the script may be accumulating, or ranking its weights before it trains
        return True
    if not any(issubclass(type(each), Optimizer) for each in gc.get_objects()):
        reason = _NO_OPTIMIZER.format(place=_place(callers))
        _refuse(reason, f"geartrain: {reason}")
    return False


def _nearest_weight(loss: object) -> Tensor | None:
    nodes = deque([getattr(loss, "grad_fn", None)])
    seen = set(nodes)
    while nodes:
        node = nodes.popleft()
        if type(weight := getattr(node, "variable", None)) is nn.Parameter:
            return weight
        following = [each for each, _ in getattr(node, "next_functions", ()) if each not in seen]
        seen.update(following)
        nodes.extend(following)
    return None


def _norm(weight: Tensor) -> float:
    dtype = torch.promote_types(weight.dtype, torch.float32)
    return float(torch.linalg.vector_norm(weight.detach(), dtype=dtype).nan_to_num())


def _is_inside_job(callers: list[traceback.FrameSummary]) -> bool:
    from geartrain.attach.registry import ATTACHED_LOOPS

    # A library's training, `geartrain.train` and simulations all run below a function of geartrain.
    files = [Path(caller.filename) for caller in callers]
    is_inside = any(file.is_relative_to(_PACKAGE_FOLDER) and file.parent != _STARTUP_FOLDER for file in files)
    return is_inside or bool(ATTACHED_LOOPS.loops_of_this_thread())


def _check_callers(callers: list[traceback.FrameSummary]) -> None:
    if _is_inside_job(callers):
        return
    try:
        for folder, (owner, method) in _TRAINING_METHODS.items():
            if any(f"/{folder}" in Path(caller.filename).as_posix() for caller in callers):
                require_names(owner, [method])
    except UnsupportedReleaseError as error:
        continue_alone(error)
        return
    place = _place(callers)
    _refuse(_REASON.format(place=place), _FIVE_LINES.format(place=f"{place}."))


def _place(callers: list[traceback.FrameSummary]) -> str:
    libraries = ("-packages", str(_STARTUP_FOLDER))
    own = [caller for caller in callers if not any(name in caller.filename for name in libraries)] or callers
    return f"{own[-1].filename}, line {own[-1].lineno}"


def _refuse(reason: str, exit_message: str) -> None:
    try:
        refuse_sharing(StrategyError("{}", reason))
    except StrategyError:
        raise SystemExit(exit_message) from None
    if is_extra_worker() and not dist.is_initialized():  # it would repeat the training, and write the same files
        os._exit(0)
