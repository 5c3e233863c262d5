"""The final loss with the last row of `auto`'s table against exact training's, at the tuned rate and at twice that.

It shares the jobs and the saved runs of `look_ahead.py`.
"""

from __future__ import annotations

from statistics import fmean

from benchmarks.common.results import Header, Outputs
from benchmarks.common.seeds import TEST_SEEDS
from benchmarks.convergence.look_ahead import Setting, exact_setting, saved_loss, train, tuned_lr
from benchmarks.convergence.look_ahead_jobs import JOBS
from geartrain.auto import rule

SLOWEST_LINK = Setting(str(rule.LOOK_AHEAD), 2)


def final_losses(name: str, setting: Setting, lr: float) -> list[float]:
    return [saved_loss(name, setting, lr, JOBS[name].steps, seed) for seed in TEST_SEEDS]


def excess_losses(quick: bool) -> Outputs:
    if quick:
        train("transformer", SLOWEST_LINK, JOBS["transformer"].first_lr, steps=2, seed=0)
        return

    yield Header("job", "learning rate", "exact loss", "excess", "of each seed")
    for name in JOBS:
        for lr in (tuned_lr(name), 2 * tuned_lr(name)):
            exact = final_losses(name, exact_setting(name, SLOWEST_LINK), lr)
            ours = final_losses(name, SLOWEST_LINK, lr)
            percents = [100 * (loss / baseline - 1) for loss, baseline in zip(ours, exact, strict=True)]
            each = " ".join(f"{percent:+.2f}" for percent in percents)
            yield name, f"{lr:g}", f"{fmean(exact):.4f}", f"{fmean(percents):+.2f} %", each
