"""Trains a `ScaleModel` on real processes, whose links are emulated and whose layers sleep, and in the simulator."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from geartrain.compare.single_run import execute_run
from geartrain.core.task.definition import Task
from geartrain.papers.shared.measurement import MeasuredSteps, ScaleModel
from geartrain.papers.shared.setups import with_state_on_device
from geartrain.simulator.cluster import Cluster, CollectivesConfig, LinkSpec, NodeGroup, Star
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.runs.run import Run
from geartrain.strategies import parse
from geartrain.trainer.run.options import RunOptions

REPEATS = 3

_MIN_TIMED_STEPS = 3
_LATENCY = 50e-6
_FLOP_PER_WEIGHT = 6  # for one input: a multiplication and an addition in forward, and twice that in backward


class _Pool(nn.Module):
    def __init__(self, features: int) -> None:
        super().__init__()
        self.features = features

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs.reshape(len(inputs), -1, self.features).mean(1)


def _build_model(setting: ScaleModel) -> nn.Module:
    model = nn.Sequential(*(nn.Linear(setting.width, setting.width, bias=False) for _ in range(setting.layers)))
    if setting.dense:
        model.append(_Pool(setting.dense[0]))
        model.extend(nn.Linear(inputs, outputs, bias=False) for inputs, outputs in pairwise(setting.dense))
    return model


def scale_model_task(setting: ScaleModel) -> Task:
    """Return the model with one batch of random data."""
    shape = (setting.workers * setting.samples, setting.positions, setting.width)
    return Task(
        model=partial(_build_model, setting),
        train_data=TensorDataset(torch.randn(shape, generator=torch.Generator().manual_seed(0))),
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
    )


def scale_model_cluster(setting: ScaleModel) -> Cluster:
    """Return devices and links whose speeds give the setting's `ratio` and `seconds`."""
    square_weights = setting.layers * setting.width**2
    dense_weights = sum(inputs * outputs for inputs, outputs in pairwise(setting.dense))
    flop = _FLOP_PER_WEIGHT * setting.samples * (setting.positions * square_weights + dense_weights)
    flop -= 2 * setting.samples * setting.positions * setting.width**2  # The data needs no gradient.
    ring_bytes = 2 * (setting.workers - 1) / setting.workers * 4 * (square_weights + dense_weights)
    compute_seconds = setting.seconds / (1 + setting.ratio)
    bandwidth = ring_bytes / (setting.ratio * compute_seconds)

    speed = {"fp32": flop / compute_seconds}
    device = Device(name="sleeping", flops=speed, memory=2**34, memory_bandwidth=1e12, source="chosen")
    link = LinkSpec(bandwidth=bandwidth, latency=_LATENCY, mtu=setting.mtu, header=0, framing=0)
    intra_node = link.model_copy(update={"bandwidth": setting.intra_node * bandwidth})
    return Cluster(
        name="scale-model",
        source=setting.source,
        nodes=(NodeGroup(count="any", devices_per_node=setting.workers_per_node, device=device),),
        topology=Star(link=link, intra_node=intra_node, link_per=setting.link_per),
        collectives=CollectivesConfig(all_reduce="ring"),  # as in Gloo
    )


def time_step(setting: ScaleModel, label: str, engine: str) -> float:
    """Return the seconds per step of one method over whole periods, on the "emulated" or the "simulated" engine.

    Raises:
        ConfigurationError, RunError: If this machine cannot emulate the network.
    """
    strategy = with_state_on_device(parse(setting.methods[label]))
    run = Run(
        task=scale_model_task(setting),
        cluster=scale_model_cluster(setting),
        strategy=strategy,
        workers=setting.workers,
        batch=setting.workers * setting.samples,
        engine=engine,
        compute="roofline",
    )
    period = strategy.steps_per_period
    steps = CostModel.of(strategy).warmup_steps + period + max(_MIN_TIMED_STEPS, 2 * period)
    result = execute_run(run, RunOptions(steps=steps, evaluate=False, progress=False, timeout="60 s"))
    assert result.timing.step_time is not None, "several steps have run"
    return result.timing.step_time


def measure(setting: ScaleModel) -> MeasuredSteps:
    """Time all methods. They take turns, so that a busy moment of the host does not hit all runs of one."""
    measured: dict[str, list[float]] = {label: [] for label in setting.methods}
    for _ in range(REPEATS):
        for label in setting.methods:
            measured[label].append(time_step(setting, label, "emulated"))
    simulated = {label: time_step(setting, label, "simulated") for label in setting.methods}
    return MeasuredSteps(setting=setting, measured=measured, simulated=simulated)
