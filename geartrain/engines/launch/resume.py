"""What ranks do when all of them begin again: a training goes on from its last checkpoint.

The first rank tells the parent, in files of the run's folder, when it began and from where. A
script goes on by itself, as under torchrun; of it any rank says when it last saved something.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch

from geartrain.engines.launch.rank_process import RankProcess
from geartrain.training.checkpoint.manager import last_sound, read_info
from geartrain.training.trainer import Training

BEGUN, SAVED = "begun", "saved"
"""Names of the files: a `Begun`, and a moment on the run's clock."""


@dataclass(frozen=True)
class Begun:
    """How an attempt to run a program began.

    Attributes:
        moment: on the run's clock.
        step: the first one that it took.
        kept: up to when the work of earlier attempts was saved.
        logs: folder with what ranks of a training have written down up to their checkpoints.
    """

    moment: float
    step: int = 0
    kept: float = 0.0
    logs: str | None = None


def go_on(main: Callable[..., Any], rank: RankProcess, store: Any) -> Callable[..., Any]:
    """The program of a rank; of a training that begins again, the same from its last checkpoint. All ranks call it."""
    if not isinstance(main, Training) or main.checkpoints is None:
        _tell(rank, Begun(rank.recorder.now()))
        return main
    plan = main.checkpoints
    if rank.attempt:
        if rank.rank == 0:
            found = last_sound(plan.folder)[0] or plan.resume
            store.set("go on", json.dumps([str(found) if found else None, rank.recorder.now()]))
        path, moment = json.loads(store.get("go on"))
        plan = replace(plan, resume=Path(path) if path else None, moment=moment)
    saved = read_info(plan.resume) if plan.resume and rank.rank == 0 else None
    kept = saved.moment if saved else 0.0
    begun = kept if plan.moment is None else plan.moment
    _tell(rank, Begun(begun, saved.step if saved else 0, kept, str(plan.folder)))
    return replace(main, checkpoints=plan)


def go_on_as_script(rank: RankProcess) -> None:
    """Say that a script begins and, from now on, when it has saved something."""
    _tell(rank, Begun(rank.recorder.now()))
    save = torch.save

    def save_and_tell(*args: Any, **options: Any) -> None:
        save(*args, **options)
        rank.tell(SAVED, repr(rank.recorder.now()))

    torch.save = save_and_tell


def _tell(rank: RankProcess, begun: Begun) -> None:
    if rank.rank == 0:
        rank.tell(BEGUN, json.dumps(asdict(begun)))
