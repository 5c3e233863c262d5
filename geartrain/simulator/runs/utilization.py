"""The throughput that a training would have at the peak of its GPUs, against which its MFU is measured."""

from __future__ import annotations

import torch

from geartrain.core.task.definition import Task
from geartrain.core.task.rng import fork_rng
from geartrain.simulator.cluster.device import find_device_preset, load_device
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.models.workload_cache import task_workload_if_traceable
from geartrain.simulator.prediction.metrics import step_time_at_peak
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.runs.run import Run, with_cluster
from geartrain.simulator.workload.spec import Workload
from geartrain.trainer.run.run import BaseRun


def peak_samples_per_second(run: BaseRun, traced: Workload | None = None) -> float | None:
    """Return the run's throughput at an MFU of 1, or None if the devices' peak or the model's FLOPs are unknown.

    Args:
        traced: The task's step, if it has been traced already.
    """
    run = with_cluster(run)
    cluster = _cluster_with_known_devices(run)
    if cluster is None or run.strategy.effect == "partial":  # such a step runs only a part of the model
        return None
    workload = run.workload
    if run.task is not None and _samples_have_one_shape(run.task, run.batch):
        workload = traced or task_workload_if_traceable(run.task)
    if workload is None:
        return None
    spec = RunSpec(workload=workload, cluster=cluster, strategy=run.strategy, ranks=run.workers, batch=run.batch)
    seconds = step_time_at_peak(spec, Placement(cluster, run.workers))
    return run.batch / seconds if seconds else None


def _cluster_with_known_devices(run: Run) -> Cluster | None:
    if run.engine == "simulated":
        return None if run.cluster.name == LOCAL_CLUSTER_NAME else run.cluster
    if run.engine != "real" or not torch.cuda.is_available():
        return None
    presets = {find_device_preset(torch.cuda.get_device_name(index)) for index in range(torch.cuda.device_count())}
    preset = presets.pop() if len(presets) == 1 else None
    if preset is None:
        return None
    nodes = tuple(node.model_copy(update={"device": load_device(preset)}) for node in run.cluster.nodes)
    return run.cluster.model_copy(update={"nodes": nodes})


def _samples_have_one_shape(task: Task, batch: int) -> bool:
    """Return whether all batches have the same shape. They do not if each is padded to its longest sample."""
    if task.kind and task.kind.exclusive:
        return False
    with fork_rng(0):
        batches = [task.example_batch(size) for size in {1, min(2, batch), batch}]
    return len({tuple(tensor.shape[1:] for tensor in example.tensors()) for example in batches}) == 1
