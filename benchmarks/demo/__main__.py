"""Trains a model alone and on a pool of two nodes, measures and simulates four methods, and writes one report."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import torch

import geartrain as gt
from benchmarks.demo import methods, training
from benchmarks.demo.nodes import LocalPool
from benchmarks.demo.output import say_heading

OUT = Path("runs/demo")


def run_demo(
    seconds_alone: float = training.SECONDS_ALONE, run_options: Sequence[str] = (), pool_steps: int = methods.POOL_STEPS
) -> None:
    """Run all of the demo. The arguments let a test make it shorter."""
    with ExitStack() as stack:
        pool = LocalPool(stack)
        say_heading(f"1. {training.TITLE}")
        trained = training.train_twice(pool, seconds_alone, run_options, OUT)
        trained.save(OUT, overwrite=True)
        print(f"\n{trained}")

        say_heading(f"2. {methods.MEASURED_TITLE}")
        measured = methods.measure_on_pool(pool, pool_steps, OUT / "measured")

    say_heading(f"3. {methods.SIMULATED_TITLE}")
    simulated = methods.simulate_cluster(OUT / "simulated")

    results = {training.TITLE: trained, methods.MEASURED_TITLE: measured, methods.SIMULATED_TITLE: simulated}
    report = gt.combine_reports(results, OUT / "report.html", title="geartrain demo", overwrite=True)
    print(f"\nOpen the report in a browser: {report}")


def main() -> None:
    for name in list(os.environ):
        if name.startswith("GEARTRAIN_"):  # never join or resume a job of the user's
            del os.environ[name]
    for signum in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.default_int_handler)
    torch.set_num_threads(1)
    try:
        run_demo()
    except gt.GeartrainError as error:
        raise SystemExit(f"error: {error}") from None
    except KeyboardInterrupt:
        raise SystemExit(130) from None


if __name__ == "__main__":
    main()
