"""What `auto` would gain over `ddp`, estimated from the times of `ddp`'s own steps, without any further traffic."""

from __future__ import annotations

from torch import nn

from geartrain.auto import rule
from geartrain.auto.choice import choose
from geartrain.auto.hardware import Hardware, untraced_workload, with_step_times
from geartrain.auto.job import AutoJob
from geartrain.auto.links import MeasuredLink
from geartrain.common.compute_accounting import untimed
from geartrain.common.units import format_time
from geartrain.core.sync.exchange_timer import StepSplit
from geartrain.core.task.definition import Task
from geartrain.simulator.compute.models import Roofline

_AMPLE_MEMORY = 2**50


def describe_gain(
    model: nn.Module, split: StepSplit, num_workers: int, task: Task | None = None, steps: int | None = None
) -> str | None:
    """Return the hint, or None unless most of the step is communication and `auto` would shorten it.

    Args:
        model: Only the shapes of its parameters are used.
        task, steps: See `AutoJob`.
    """
    if num_workers == 1 or not split.is_mostly_communication:
        return None
    # The bandwidth at which a ring would take as long as the exchange did.
    gradient_bytes = sum(parameter.nbytes for parameter in model.parameters() if parameter.requires_grad)
    bandwidth = 2 * (num_workers - 1) / num_workers * gradient_bytes / split.communication
    hardware = Hardware(
        nodes=tuple(range(num_workers)),
        step_times=(max(split.compute, 1e-9),) * num_workers,
        memory=_AMPLE_MEMORY,
        has_gpus=split.on_gpu,
        links=(MeasuredLink(latency=0.0, bandwidth=bandwidth),) * num_workers,
    )
    workload = untraced_workload(model, hardware.device, max(split.compute, 1e-9))
    compute_model = Roofline()
    job = AutoJob(
        workload=workload,
        placement=with_step_times(hardware.cluster(), hardware, workload, compute_model),
        batch=num_workers,
        compute_model=compute_model,
        task=task,
        steps=steps,
        has_fixed_layout=True,
        keeps_all_nodes=True,
    )
    with untimed():
        choice = choose(job)
    step_time = split.compute + split.communication
    if choice.step_time is None or rule.MIN_GAIN * choice.step_time > step_time:
        return None
    text = (
        f"ddp waits for gradients in {split.communication / step_time:.0%} of its step. If the links are the cause, "
        f"the strategy auto would take about {format_time(choice.step_time)} a step instead of {format_time(step_time)}"
    )
    if choice.strategy.effect != "exact":
        text += ", with four-bit gradients, which need a few percent more steps"
    return text
