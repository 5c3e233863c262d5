"""Compare strategies with their baselines in simulated training, each at its best learning rate.

    python benchmarks/tuned.py natural-gradient
    python benchmarks/tuned.py late-models

Each learning rate starts at 0.1, is tuned by doubling or halving on seed 0, and is evaluated on three other seeds. The
objective is the number of steps to 95% test accuracy on digits, checked every five steps. The batch size per worker is
fixed. The natural-gradient study uses four hidden layers of 64 and plain SGD; the stale-model study uses a small CNN
with momentum.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import nn

from geartrain.common.errors import NonFiniteLossError
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.digits import Digits
from geartrain.perf.cluster import Cluster
from geartrain.perf.cluster.load import load_cluster
from geartrain.strategies import parse
from geartrain.training.early_stopping import StoppingTargets
from geartrain.training.trainer import Trainer

ACCURACY, SEEDS = 0.95, (1, 2, 3)


@dataclass(frozen=True, kw_only=True)
class DigitsWithLR(Digits):
    """A small CNN on digits, trained with momentum at a configurable learning rate."""

    rate: float

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=self.rate, momentum=0.9)


@dataclass(frozen=True, kw_only=True)
class LinearLayers(DigitsWithLR):
    """An MLP as deep as Kaldi's acoustic models, trained by plain SGD."""

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=self.rate)

    def build_model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            hidden = [part for _ in range(4) for part in (nn.Linear(64, 64), nn.ReLU())]
            return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(64, 10))


@dataclass(frozen=True)
class Study:
    """The strategies to compare and their training setup.

    Attributes:
        rows: strategies, each with its number of workers.
        cluster: the simulated cluster.
        task: what is trained.
        samples: local batch size.
        steps: step limit.
    """

    rows: Sequence[tuple[str, int]]
    cluster: Cluster
    task: type[DigitsWithLR]
    samples: int
    steps: int

    def run(self, text: str, workers: int, rate: float, seed: int) -> tuple[int, float]:
        """Steps until the accuracy is reached, or all of them; and the share of test images that is still wrong."""
        main = Trainer(
            strategy=parse(text),
            task=self.task(rate=rate),
            steps=self.steps,
            batch=self.samples * workers,
            seed=seed,
            evaluate=False,
            targets=StoppingTargets(metric=ACCURACY, evaluate_every=5),
        )
        try:
            result = SimulatedEngine().run(main, self.cluster, workers=workers, seed=seed).results[0]
        except NonFiniteLossError:
            return self.steps, 1.0
        right = {step: metrics["accuracy"] for step, metrics in result["evaluations"]}
        reached = [step + 1 for step, accuracy in right.items() if accuracy >= ACCURACY]
        return min(reached, default=self.steps), 1 - max(right.values())


def best_rate(tried: Callable[[float], Any], first: float = 0.1) -> float:
    """Double or halve the learning rate while the objective decreases, and return the best one."""
    best = first
    for factor in (2.0, 0.5):
        while tried(best * factor) < tried(best):
            best *= factor
    return best


CARDS = load_cluster("v100x8-25g")
PAIRS = CARDS.model_copy(update={"nodes": (CARDS.nodes[0].model_copy(update={"devices_per_node": 2}),)})
"""Two workers on each machine, so that on a ring every other link is late."""

NATURAL = [
    (f"kaldi_ng_sgd:natural_gradient={natural}", workers) for workers in (1, 4, 8) for natural in ("false", "true")
]
LATE = [
    ("dpsgd", 4),
    ("pc_asgd:delay=10,theta=0.0", 4),  # the same with any delay
    *(
        (f"pc_asgd:delay={delay},{rest}", 4)
        for delay in (10, 4)
        for rest in ("theta=1.0,compensation=none", "theta=none", "theta=0.5", "theta=1.0")
    ),
]
STUDIES = {
    "natural-gradient": Study(NATURAL, load_cluster("ethernet-1g"), LinearLayers, 32, 400),
    "late-models": Study(LATE, PAIRS, DigitsWithLR, 16, 300),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("study", choices=STUDIES)
    study = STUDIES[parser.parse_args().study]
    begun = time.process_time()
    print("| method | workers | best rate | steps to 95 % | of three seeds |\n|---|---:|---:|---:|---|", flush=True)
    for text, workers in study.rows:
        rate = best_rate(cache(lambda rate, text=text, workers=workers: study.run(text, workers, rate, 0)))
        found = [study.run(text, workers, rate, seed)[0] for seed in SEEDS]
        told = ", ".join(str(steps) if steps < study.steps else f"not in {steps}" for steps in found)
        print(f"| `{text}` | {workers} | {rate:g} | {statistics.fmean(found):.0f} | {told} |", flush=True)
    print(f"\n{time.process_time() - begun:.0f} s of processor time")


if __name__ == "__main__":
    main()
