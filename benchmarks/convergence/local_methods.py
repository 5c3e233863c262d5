"""What decides whether DiLoCo and local SGD learn as well as DDP on `text`.

Each run differs from the first in the ways that its row names, and is compared with DDP at the same batch size, run
length and learning rate.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from benchmarks.common.results import Header, Outputs
from benchmarks.convergence.saved_runs import Setup, final_metric

WORKERS = 4


@dataclass(frozen=True)
class Variant:
    """A run whose schedule ends with its last step."""

    change: str
    strategy: str = "diloco:warmup=250"
    batch_per_worker: int = 4
    steps: int = 1000
    lr_scale: float = 1.0


VARIANTS = (
    Variant("reference"),
    Variant("no synchronous start", "diloco"),
    Variant("no outer optimizer", "local_sgd:period=20,warmup=250"),
    Variant("neither", "local_sgd:period=20"),
    Variant("neither, period 4", "local_sgd"),
    Variant("neither, 4 times the batch", "local_sgd:period=20", batch_per_worker=16),
    Variant("no synchronous start, less momentum", "diloco:outer_lr=1,outer_momentum=0.5"),
    Variant("4 times the batch", batch_per_worker=16),
    Variant("twice the steps", steps=2000),
    Variant("period 100", "diloco:period=100,warmup=250"),
    Variant("twice the learning rate", lr_scale=2.0),
)


def gaps_to_ddp(quick: bool) -> Outputs:
    variants = (replace(VARIANTS[0], steps=2),) if quick else VARIANTS
    yield Header("change", "strategy", "bits per byte", "DDP", "gap")
    for variant in variants:
        setup = Setup(
            task=f"text:decay_steps={variant.steps}",
            strategy=variant.strategy,
            workers=WORKERS,
            batch=WORKERS * variant.batch_per_worker,
            steps=variant.steps,
            lr_scale=variant.lr_scale,
        )
        local = final_metric(setup, save=not quick)
        exact = final_metric(replace(setup, strategy="ddp", workers=1), save=not quick)  # the same weights, faster
        yield variant.change, f"`{variant.strategy}`", f"{local:.2f}", f"{exact:.2f}", f"{local - exact:+.2f}"
