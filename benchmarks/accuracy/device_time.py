"""Predicted against measured CPU steps on this machine.

    curves only      kernels by class, as `measure_device_profile` finds them on grids of shapes
    whole steps      a plain loop in one process, as `compute="measured"` times it

With 2 and 4 processes, the cluster includes measured contention and all-reduce times. Prediction and measurement
alternate, each in a fresh process, and the median over rounds is reported. A virtual core can run at half speed for
seconds while another tenant uses its sibling hyperthread, so the fastest repeat is used for measured steps.

All processes retain freed memory. Otherwise glibc returns large blocks to the OS unpredictably: a step of packages-text
then has either 1,330 page faults or none, and takes 4.5 or 3.4 ms.
"""

from __future__ import annotations

import multiprocessing
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any
from unittest import mock

import torch

from benchmarks.common.results import Header, Outputs
from benchmarks.common.tasks import GPT2Small, ResNet18
from benchmarks.common.timing import format_ms
from geartrain.core.context import Context
from geartrain.core.task.definition import Task
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.calibration.cpu_load import IdleNodeWaiter
from geartrain.simulator.calibration.kernel_benchmark import measure_device_profile
from geartrain.simulator.calibration.measurement_budget import DEFAULT_BUDGET, QUICK_BUDGET
from geartrain.simulator.calibration.node_contention import ContentionBenchmark, fit_contention
from geartrain.simulator.calibration.op_timing import measure_op_timing_table
from geartrain.simulator.cluster import local_cluster
from geartrain.simulator.cluster.measurements import Measurements
from geartrain.simulator.compute.device_profile import DeviceProfile, ProfiledCompute
from geartrain.simulator.compute.models import ComputeModel, MeasuredCompute
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.strategies import parse
from geartrain.tasks.registry import get_task
from geartrain.trainer.loop.trainer import Trainer

WINDOW_SECONDS = 0.15
MALLOC_ENV = {
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),  # upper bound
    "MALLOC_TRIM_THRESHOLD_": str(4 << 30),
}


@dataclass(frozen=True)
class Case:
    """A task and how it is measured.

    Attributes:
        batch: Local batch size.
        steps: Measured steps of one process. Several processes share the cores, and take proportionally fewer.
        repeats: Number of trainings, because short ones are sensitive to host load.
        max_ranks, max_rounds: Limits that bound the running time.
    """

    task: Callable[[], Task]
    batch: int
    steps: int
    repeats: int = 1
    max_ranks: int = 4
    max_rounds: int = 9

    @property
    def warm_up(self) -> int:
        return 3 if self.steps >= 20 else 2


CASES: Mapping[str, Case] = {
    "digits": Case(lambda: get_task("digits"), 64, 60, repeats=10),
    "characters": Case(lambda: get_task("characters"), 16, 40),
    "packages-text": Case(lambda: get_task("packages-text"), 64, 60, repeats=10),
    "resnet18": Case(ResNet18, 8, 12),
    "gpt2-1": Case(GPT2Small, 1, 8, max_rounds=1),
    "gpt2-8": Case(GPT2Small, 8, 3, max_ranks=1, max_rounds=1),
}


def training(case: Case, ranks: int, steps: int) -> Trainer:
    strategy = parse("single" if ranks == 1 else "ddp")
    return Trainer(strategy=strategy, task=case.task(), steps=steps, batch=case.batch * ranks, evaluate=False)


@dataclass(frozen=True)
class StepTimer:
    """A rank's entry point that returns the seconds of each step of each repeat.

    It waits for an idle host before each repeat or, if there is only one, before each of its long steps.
    """

    trainer: Trainer
    repeats: int

    def __call__(self, ctx: Context) -> list[list[float]]:
        waiter = IdleNodeWaiter(ctx)
        return [self._train(ctx, waiter) for _ in range(self.repeats)]

    def _train(self, ctx: Context, waiter: IdleNodeWaiter) -> list[float]:
        times = []
        mark_step = ctx.mark_step

        def mark_and_time(step: int, phase: str, **values: Any) -> None:
            if phase == "begin" and (step == 0 or self.repeats == 1):
                waiter.wait()
            times.append(time.perf_counter())
            mark_step(step, phase, **values)

        with mock.patch.object(ctx, "mark_step", mark_and_time):
            self.trainer(ctx)
        return [end - begin for begin, end in zip(times[::2], times[1::2], strict=True)]


def measure_step(name: str, ranks: int, quick: bool) -> float:
    """Return the slowest worker's seconds per step."""
    case = CASES[name]
    steps = case.warm_up + (3 if quick else max(3, case.steps // ranks))
    timer = StepTimer(training(case, ranks, steps), 2 if quick else case.repeats)
    by_rank_repeat_step = torch.tensor(RealEngine("cpu", isolated=True).run(timer, workers=ranks).results)
    return min_window_median(by_rank_repeat_step.amax(0)[:, case.warm_up :].flatten().tolist())


def min_window_median(steps: Sequence[float]) -> float:
    """Return the lowest median over windows of `WINDOW_SECONDS`, each of at least one step."""
    medians = []
    window = list[float]()
    for seconds in steps:
        window.append(seconds)
        if sum(window) >= WINDOW_SECONDS:
            medians.append(statistics.median(window))
            window = []
    return min(medians or [statistics.median(window)])


def fit_device_profile(quick: bool) -> DeviceProfile:
    budget = QUICK_BUDGET if quick else DEFAULT_BUDGET
    return measure_device_profile(torch.device("cpu"), budget, name="here", stage=lambda title: nullcontext())


def measure_contention(ranks: int, quick: bool) -> Measurements:
    """Measure the all-reduce curve and the contention between processes."""
    benchmark = ContentionBenchmark(QUICK_BUDGET if quick else DEFAULT_BUDGET)
    contention, curves = fit_contention(RealEngine("cpu", isolated=True).run(benchmark, workers=ranks).results)
    return Measurements(ranks=ranks, backend="gloo", curves=curves, contention=(contention,))


def predict_steps(
    name: str, profile: DeviceProfile, measurements: Mapping[int, Measurements | None], quick: bool
) -> dict[int, list[float]]:
    """Return, for each rank count in `measurements`, the step time from curves only and from whole steps."""
    case = CASES[name]
    table = measure_op_timing_table(case.task(), [case.batch], repeats=3 if quick else min(20, case.steps))
    models = (ProfiledCompute(profile), MeasuredCompute(table))
    return {
        ranks: [predict_step(case, ranks, model, measured) for model in models]
        for ranks, measured in measurements.items()
    }


def predict_step(case: Case, ranks: int, model: ComputeModel, measured: Measurements | None) -> float:
    """Return the step time that `geartrain predict --task` reports."""
    spec = RunSpec(
        workload=task_workload(case.task()),
        cluster=local_cluster().model_copy(update={"measured": measured}),
        strategy=training(case, ranks, 1).strategy,
        ranks=ranks,
        batch=case.batch * ranks,
        compute_model=model,
    )
    return predict(spec).step_time


def in_fresh_process(function: Callable[..., Any], *arguments: Any) -> Any:
    spawn = multiprocessing.get_context("spawn")
    with mock.patch.dict(os.environ, MALLOC_ENV), ProcessPoolExecutor(1, spawn, torch.set_num_threads, (1,)) as pool:
        return pool.submit(function, *arguments).result()


def step_times(quick: bool) -> Outputs:
    names, rank_counts, rounds = (["digits"], (2,), 1) if quick else (list(CASES), (1, 2, 4), 2)
    profile = in_fresh_process(fit_device_profile, quick)
    samples = defaultdict(list)
    for index in range(rounds):
        shared = {
            ranks: in_fresh_process(measure_contention, ranks, quick) if ranks > 1 else None for ranks in rank_counts
        }
        for name in (name for name in names if index < CASES[name].max_rounds):
            measurements = {ranks: value for ranks, value in shared.items() if ranks <= CASES[name].max_ranks}
            for ranks, predictions in in_fresh_process(predict_steps, name, profile, measurements, quick).items():
                samples[name, ranks].append((in_fresh_process(measure_step, name, ranks, quick), *predictions))
    yield Header("model", "processes", "measured", "error, curves only", "error, whole steps")
    for (name, ranks), values in samples.items():
        measured, *predictions = map(statistics.median, zip(*values, strict=True))
        yield name, ranks, format_ms(measured), *(f"{seconds / measured - 1:+.1%}" for seconds in predictions)
