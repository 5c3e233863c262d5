"""Chooses the submodules that AMPNet places, and checks that their messages give the gradients of autograd."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import nn

from geartrain.core.model.analysis.model_blocks import block_names
from geartrain.core.model.side_effects import preserved_buffers
from geartrain.core.strategy_api import StrategyError, Task
from geartrain.core.task.rng import fork_rng
from geartrain.papers.ampnet.call_graph import (
    UNSUITABLE_MODEL,
    SubmoduleCallGraph,
    top_level_modules,
    trace_submodule_calls,
    unsuitable_model_error,
)
from geartrain.papers.ampnet.executor import DataflowExecutor
from geartrain.papers.ampnet.messages import DataflowMessage, serialize_nested_tensors
from geartrain.papers.ampnet.placement import NUM_EXAMPLE_SAMPLES, SubmodulePlacement

_CPU = torch.device("cpu")


@dataclass(frozen=True)
class SubmoduleChoice:
    """The names of the submodules to place, and notes that tell the user why they are not smaller."""

    names: Sequence[str]
    notes: tuple[str, ...] = ()


def choose_submodules(task: Task, model: nn.Module, num_workers: int, replicas: int) -> SubmoduleChoice:
    """Return the task's `split_points`, or else the model's blocks, such as the layers of a nested encoder.

    If the code around those blocks cannot be traced, the model's children stay whole. `model` is not run.
    """
    declared = task.split_points()
    if declared:
        return SubmoduleChoice(declared)
    children = tuple(top_level_modules(model))
    blocks = block_names(model)
    if blocks == children:
        return SubmoduleChoice(children)
    try:
        verify_gradients_match_autograd(task, blocks, num_workers, replicas)
    except (StrategyError, RuntimeError, TypeError, AttributeError) as error:  # the model's own code may raise
        reason = str(error).splitlines()[0].removeprefix(UNSUITABLE_MODEL)
        return SubmoduleChoice(children, (f"nested layers are not placed separately, because {reason}",))
    return SubmoduleChoice(blocks)


def verify_gradients_match_autograd(task: Task, module_names: Sequence[str], num_workers: int, replicas: int) -> None:
    """Raise `StrategyError` unless splitting these submodules over `num_workers` ranks preserves the gradients."""
    model = task.build_model(0)
    placement = SubmodulePlacement(task, model, module_names)
    batch = task.example_batch(NUM_EXAMPLE_SAMPLES)
    with fork_rng(0), preserved_buffers(model):
        trace_submodule_calls(task, model, placement.module_names, batch.map(torch.clone))  # also check training mode
    if not placement.units:
        raise unsuitable_model_error("none of its submodules has parameters")
    placement.assign_to_ranks(num_workers, replicas, _CPU)
    model.eval()  # ranks draw dropout masks in another order
    with fork_rng(0), preserved_buffers(model):
        graph = trace_submodule_calls(task, model, placement.module_names, batch.map(torch.clone))
        graphs = [graph] if graph.num_items else []
        _run_all_ranks_in_process(placement, graphs, num_workers)
    with fork_rng(0):
        task.compute_loss(model, batch).mean.backward()

    actual = {}
    for unit in placement.units:
        for parameter, gradient in unit.gradients.items():
            actual[parameter] = gradient / len(unit.ranks)  # the executor multiplied it by the number of replicas
    expected = {name: p.grad.to_dense() for name, p in model.named_parameters() if p.grad is not None}
    total_norm = torch.nn.utils.get_total_norm(expected.values())
    for name, gradient in expected.items():
        is_low_precision = task.autocast is not None or gradient.itemsize < 4
        tolerance = 0.05 if is_low_precision else 1e-4
        error = gradient - actual.get(model.get_parameter(name), 0)
        if error.norm() > tolerance * total_norm:
            raise unsuitable_model_error(
                f"the gradient of {name} is wrong when its submodules share only their arguments and results"
            )


def _run_all_ranks_in_process(
    placement: SubmodulePlacement, graphs: list[SubmoduleCallGraph], num_workers: int
) -> None:
    """Accumulate all submodules' gradients by running every rank's forward and backward calls in this thread."""

    def send(rank: int, message: DataflowMessage) -> None:
        serialize_nested_tensors(message.payload, [])  # raises if it cannot be sent
        executors[rank].receive(message)

    executors: list[DataflowExecutor] = []
    for rank in range(num_workers):
        executor = DataflowExecutor(
            placement=placement,
            rank=rank,
            num_ranks=num_workers,
            device=_CPU,
            max_in_flight=1,
            send=send,
            on_gradient=lambda unit, is_last: None,
            priority=lambda kind, microbatch, call: call.meta["index"],
        )
        executors.append(executor)
    # Rank 0 at once starts the other ranks that read the data, so these must exist by now.
    for executor in executors:
        executor.add_batch(graphs)
    while True:
        ready = [executor for executor in executors if executor.has_runnable_node]
        if not ready:
            return
        ready[0].run_next_ready_node()
