"""Predicted against measured CPU steps on this machine.

The prediction is that of `compute="measured"` for one process. Prediction and measurement alternate, each in a fresh
process, and the median over rounds is reported. A virtual core can run at half speed for seconds while another tenant
uses its sibling hyperthread, so the fastest repeat is used for measured steps.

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
from dataclasses import dataclass
from typing import Any
from unittest import mock

import torch

from benchmarks.accuracy.cpu_load import IdleNodeWaiter
from benchmarks.common.processes import MALLOC_ENV
from benchmarks.common.results import Header, Outputs
from benchmarks.common.tasks import GPT2Small, ResNet18
from benchmarks.common.timing import format_ms
from geartrain.core.context import Context
from geartrain.core.task.definition import Task
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.cluster import local_cluster
from geartrain.simulator.compute.models import MeasuredCompute
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.runs.op_timing import measure_op_timing_table
from geartrain.strategies import parse
from geartrain.tasks.registry import get_task
from geartrain.trainer.loop.trainer import Trainer

WINDOW_SECONDS = 0.15


@dataclass(frozen=True)
class Case:
    """A task and how it is measured.

    Attributes:
        batch: Batch size.
        steps: Number of measured steps.
        repeats: Number of trainings, because short ones are sensitive to host load.
        max_rounds: A limit that bounds the running time.
    """

    task: Callable[[], Task]
    batch: int
    steps: int
    repeats: int = 1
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
    "gpt2-8": Case(GPT2Small, 8, 3, max_rounds=1),
}


@dataclass(frozen=True)
class StepTimer:
    """A rank's entry point that returns the seconds of each step of each repeat.

    It waits for an idle host before each repeat or, if there is only one, before each of its long steps.
    """

    trainer: Trainer
    repeats: int

    def __call__(self, ctx: Context) -> list[list[float]]:
        waiter = IdleNodeWaiter()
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


def measure_step(name: str, quick: bool) -> float:
    """Return the seconds per step."""
    case = CASES[name]
    steps = case.warm_up + (3 if quick else case.steps)
    trainer = Trainer(strategy=parse("single"), task=case.task(), steps=steps, batch=case.batch, evaluate=False)
    timer = StepTimer(trainer, 2 if quick else case.repeats)
    (by_repeat_step,) = RealEngine("cpu", isolated=True).run(timer, workers=1).results
    return min_window_median(torch.tensor(by_repeat_step)[:, case.warm_up :].flatten().tolist())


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


def predict_step(name: str, quick: bool) -> float:
    """Return the step time that `geartrain predict --task` reports."""
    case = CASES[name]
    table = measure_op_timing_table(case.task(), [case.batch], repeats=3 if quick else min(20, case.steps))
    spec = RunSpec(
        workload=task_workload(case.task()),
        cluster=local_cluster(),
        strategy=parse("single"),
        ranks=1,
        batch=case.batch,
        compute_model=MeasuredCompute(table),
    )
    return predict(spec).step_time


def in_fresh_process(function: Callable[..., Any], *arguments: Any) -> Any:
    spawn = multiprocessing.get_context("spawn")
    with mock.patch.dict(os.environ, MALLOC_ENV), ProcessPoolExecutor(1, spawn, torch.set_num_threads, (1,)) as pool:
        return pool.submit(function, *arguments).result()


def step_times(quick: bool) -> Outputs:
    names, rounds = (["digits"], 1) if quick else (list(CASES), 2)
    samples = defaultdict(list)
    for index in range(rounds):
        for name in (name for name in names if index < CASES[name].max_rounds):
            predicted = in_fresh_process(predict_step, name, quick)
            samples[name].append((in_fresh_process(measure_step, name, quick), predicted))
    yield Header("model", "measured", "error")
    for name, values in samples.items():
        measured, predicted = map(statistics.median, zip(*values, strict=True))
        yield name, format_ms(measured), f"{predicted / measured - 1:+.1%}"
