"""Test AdaScale's claim that a small-batch learning rate schedule keeps its accuracy on larger batches.

The schedule is tuned at scale 1. Larger scales accumulate micro-batches, which gives the same weights as more workers.
"""

from dataclasses import dataclass
from statistics import fmean

from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, LRScheduler

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.tuning import format_mean, tuned_metric
from geartrain.models.tasks.digits import Digits

BASE_BATCH = 8
BASE_STEPS = 384


@dataclass(frozen=True, kw_only=True)
class CosineDigits(Digits):
    """Digits with a learning rate that decays to zero over `total_steps`."""

    total_steps: int = BASE_STEPS

    def build_scheduler(self, optimizer: Optimizer) -> LRScheduler:
        return CosineAnnealingLR(optimizer, self.total_steps)


def train_three_seeds(strategy: str, scale: int, steps: int, lr_scale: float) -> tuple[int, list[float]]:
    """Return the mean number of updates and the test accuracies at a fixed learning rate."""
    task = CosineDigits(total_steps=steps).with_lr_scale(lr_scale)
    runs = [
        gt.train(
            task,
            strategy=strategy,
            workers=1,
            batch=scale * BASE_BATCH,
            steps=steps,
            seed=seed,
            engine="simulated",
            cluster="ethernet-10g",
            progress=False,
        )
        for seed in range(3)
    ]
    return round(fmean(run.steps for run in runs)), [run.metrics["accuracy"] for run in runs]


def accuracy(quick: bool) -> Outputs:
    steps, scales = (4, (2,)) if quick else (BASE_STEPS, (8, 32))
    yield Header("method", "updates", "learning rate / 0.05", "test accuracy")
    base_lr, values = tuned_metric(CosineDigits(total_steps=steps), "single", workers=1, batch=BASE_BATCH, steps=steps)
    yield "tuned SGD, scale 1", steps, f"{base_lr:g}", format_mean(values)
    for scale in scales:
        updates, values = train_three_seeds(f"adascale:num_microbatches={scale}", scale, steps, base_lr)
        yield f"AdaScale, scale {scale}", updates, f"{base_lr:g}", format_mean(values)
        _, values = train_three_seeds("single", scale, steps // scale, base_lr * scale)
        yield f"linear scaling, scale {scale}", steps // scale, f"{base_lr * scale:g}", format_mean(values)
        task = CosineDigits(total_steps=updates)
        lr, values = tuned_metric(task, "single", workers=1, batch=scale * BASE_BATCH, steps=updates)
        yield f"tuned SGD, scale {scale}", updates, f"{lr:g}", format_mean(values)
