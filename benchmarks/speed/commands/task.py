"""The classifier of `job.py` as a task."""

from __future__ import annotations

from functools import partial

import geartrain as gt
from benchmarks.speed.commands.job import compute_loss, make_data, make_model, make_optimizer


def make_task(depth: int = 2) -> gt.Task:
    return gt.Task(
        model=partial(make_model, depth),
        train_data=make_data(),
        eval_data=make_data(256),
        loss=compute_loss,
        optimizer=make_optimizer,
    )


task = make_task()
