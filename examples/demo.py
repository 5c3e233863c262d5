"""Train a model, compare four strategies on a slow network, plan a large job, and write one report.

`make demo` runs this in about a minute on two cores. It needs no GPU and downloads nothing.
"""

from __future__ import annotations

from pathlib import Path

import torch

import geartrain as gt
from geartrain.models.tasks.digits import Digits

OUT = Path("runs/demo")
SLOW_NETWORK = Path(__file__).parent / "clusters" / "slow-network.toml"


class DigitsWithAdam(Digits):
    """The built-in task of recognizing handwritten digits. With Adam, it learns in a few dozen steps."""

    def build_optimizer(self, model: torch.nn.Module) -> torch.optim.Optimizer:
        return torch.optim.Adam(model.parameters(), lr=0.01)


def train_model() -> gt.RunResult:
    return gt.train(
        DigitsWithAdam(), workers=2, batch=64, steps=100, evaluate_every=20, out=OUT / "train", overwrite=True
    )


def compare_strategies() -> gt.Comparison:
    """Train for real under a simulated clock. Each strategy gets the best of the same four learning rates."""
    comparison = gt.compare(
        task=DigitsWithAdam(),
        strategies=["parameter_server", "ddp:exchange=ring", "gear:speeds=1-2", "diloco"],
        cluster=SLOW_NETWORK,
        workers=4,
        batch=64,
        steps=150,
        target_metric=0.95,
        lr_scales=[0.5, 1, 2, 4],
        out=OUT / "compare",
        overwrite=True,
    )
    if comparison.interrupted:
        raise KeyboardInterrupt
    if comparison.failed:
        raise SystemExit(str(comparison))
    return comparison


def plan_fine_tuning() -> gt.PlanResult:
    return gt.plan(workload="llama3-8b:seq_len=2048", gpu="h100", workers=8, tokens="1B")


PARTS = {
    "Train a digit classifier on two real processes": train_model,
    "Compare time to 95% accuracy on a simulated 50 Mbit/s network (one seed)": compare_strategies,
    "Plan fine-tuning Llama 3 8B on rented GPUs": plan_fine_tuning,
}


def main() -> None:
    results = {}
    for number, (heading, run_part) in enumerate(PARTS.items(), start=1):
        print(f"{number}. {heading}\n{'=' * 80}", flush=True)
        results[heading] = run_part()
        print(results[heading], end="\n\n", flush=True)
    report = gt.combine_reports(results, OUT / "report.html", title="Train, compare and plan", overwrite=True)
    print(f"Open the report in a browser: {report}")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        raise SystemExit(130) from None
