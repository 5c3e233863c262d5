"""What `auto` does on a pool with a model that does not fit on every machine: it makes each hold one stage.

Sharding would send all weights over a home network in every step, whereas a pipeline sends only activations.
"""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.auto.choice import Choice, list_values
from geartrain.auto.job import AutoJob
from geartrain.common.errors import InsufficientMemoryError
from geartrain.common.units import format_memory
from geartrain.core.task.definition import Task
from geartrain.core.task.large_model import min_replica_bytes
from geartrain.core.task.model_cache import cached_meta_model
from geartrain.simulator.costs.cache import CostCache
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.runs.stage_memory import fit_stages
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.model_parallel.pipeline import Pipeline

_STATE_COPIES = 3  # of a trained weight: its gradient, and the two moments of Adam


def replica_bytes(task: Task) -> int:
    """Return the usual memory of a worker that holds the whole model, without activations."""
    trained = sum(parameter.nbytes for parameter in cached_meta_model(task).parameters() if parameter.requires_grad)
    return min_replica_bytes(task) + _STATE_COPIES * trained


def choose_pipeline(job: AutoJob, traced: Workload | None, available: Sequence[int], device_type: str) -> Choice:
    """Return the fastest pipeline over all workers that fits, or else the one that comes closest.

    Args:
        job: Its placement has the measured speeds, and the memory of `available`.
        traced: Without a trace, the model is split by its parameters.
        available: The bytes that each worker can allocate.

    Raises:
        InsufficientMemoryError: If the weights alone exceed the memory of all workers.
    """
    assert job.task is not None, "a pool trains"
    memories = list_values([format_memory(memory) for memory in available])
    weights = min_replica_bytes(job.task)
    if weights > sum(available):
        raise InsufficientMemoryError(
            f"the model's weights take {format_memory(weights)}, and the machines have only {memories} free\n"
            "  add a machine, or store a frozen base in fewer bits, as with frozen_dtype=bf16",
            required_bytes=weights,
            available_bytes=sum(available),
        )
    inputs = (job.placement, job.batch, job.compute_model)
    for pipeline in (Pipeline(), Pipeline(activation_checkpoint="full")):
        strategy = resolve_with_costs(pipeline, traced, *inputs, job.task)
        if traced is not None:
            strategy = fit_stages(strategy, traced, *inputs, available, device_type)
            if CostCache(traced).evaluate(strategy, *inputs).fits_with_margin:
                break
    need = format_memory(replica_bytes(job.task))
    reasons = {"Memory": f"a replica needs {need}, and the machines have {memories} free"}
    reasons["Quality"] = "exact training, so no loss of quality"
    return Choice(strategy=strategy, headline="each machine holds some of the layers", reasons=reasons)
