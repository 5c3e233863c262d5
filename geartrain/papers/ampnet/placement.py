"""Divides a model's submodules into independently updated groups, and assigns the groups to ranks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, fx, nn

from geartrain.core.model.side_effects import preserved_buffers
from geartrain.core.strategy_api import Task
from geartrain.core.task.rng import fork_rng
from geartrain.papers.ampnet.call_graph import SubmoduleCallGraph, run_fx_node, trace_submodule_calls
from geartrain.simulator.capture.op_cost import record_op_costs
from geartrain.strategies.model_parallel.layout.stage_balance import balance_chunks

NUM_EXAMPLE_SAMPLES = 4
_FLOP_PER_BYTE = 10  # weighs memory traffic against arithmetic, roughly as on a GPU in float32


@dataclass(eq=False)
class UpdateUnit:
    """A submodule, or several with shared parameters or buffers, that is updated independently of the rest.

    Attributes:
        ranks: The rank of each replica.
        gradients, num_gradients: The sum and the number of the gradients accumulated since the last update.
    """

    module_names: list[str]
    modules: nn.ModuleList
    ranks: list[int] = field(default_factory=lambda: [0])
    gradients: dict[nn.Parameter, Tensor] = field(default_factory=dict)
    num_gradients: int = 0
    num_updates: int = 0

    def parameters_and_buffers(self) -> list[Tensor]:
        """Return the parameters and buffers."""
        return [*self.modules.parameters(), *self.modules.buffers()]


class SubmodulePlacement:
    """The static assignment of a model's submodules to ranks. All are on rank 0 before `assign_to_ranks`.

    Attributes:
        module_names: The submodules whose calls are traced, with or without parameters.
        units: Those that have parameters or buffers, with tied ones merged.
    """

    def __init__(self, task: Task, model: nn.Module, module_names: Sequence[str]) -> None:
        self.task = task
        self.model = model
        self.module_names = list(module_names)
        self.units = _group_tied_modules(model, self.module_names)
        self._unit_by_module: dict[str, UpdateUnit] = {}
        for unit in self.units:
            for name in unit.module_names:
                self._unit_by_module[name] = unit

    def unit_of(self, call: fx.Node) -> UpdateUnit | None:
        """Return the unit that executes a traced call, or None if the call has no parameters or buffers."""
        if call.op != "call_module":
            return None
        return self._unit_by_module.get(str(call.target))

    def assign_to_ranks(self, num_workers: int, replicas: int, device: torch.device) -> None:
        """Give each rank consecutive submodules of similar total cost, and replicate the costliest on spare ranks."""
        costs = self._estimate_compute_costs(device)
        costliest = max(self.units, key=lambda unit: costs[unit])
        costs[costliest] /= replicas

        extra_replicas = replicas - 1
        num_stages = min(len(self.units), num_workers - extra_replicas)
        first = 0
        for rank, length in enumerate(balance_chunks([costs[unit] for unit in self.units], num_stages)):
            for unit in self.units[first : first + length]:
                unit.ranks = [rank]
            first += length
        costliest.ranks.extend(range(num_stages, num_stages + extra_replicas))

    def _estimate_compute_costs(self, device: torch.device) -> dict[UpdateUnit | None, float]:
        costs: dict[UpdateUnit | None, float] = defaultdict(float)
        outputs: dict[fx.Node, Any] = {}

        def execute(call: fx.Node) -> None:
            outputs[call] = run_fx_node(self.model, call, outputs)

        with fork_rng(0), torch.no_grad(), preserved_buffers(self.model), self.task.autocast_context(device):
            batch = self.task.example_batch(NUM_EXAMPLE_SAMPLES).to(device)
            for call in trace_submodule_calls(self.task, self.model, self.module_names, batch).calls:
                for cost in record_op_costs(partial(execute, call)):
                    costs[self.unit_of(call)] += cost.flop + _FLOP_PER_BYTE * cost.nbytes
        return costs

    def rank_by_fx_node(self, graph: SubmoduleCallGraph, microbatch: int) -> dict[fx.Node, int]:
        """Return the rank that runs each `torch.fx` node. Nodes without parameters follow their last input."""
        ranks: dict[fx.Node, int] = {}
        for call in graph.calls:
            unit = self.unit_of(call)
            if unit:
                ranks[call] = unit.ranks[microbatch % len(unit.ranks)]  # replicas take turns
            elif call.all_input_nodes:
                last_input = max(call.all_input_nodes, key=lambda producer: producer.meta["index"])
                ranks[call] = ranks[last_input]
            else:
                ranks[call] = 0
        return ranks

    def describe(self, num_workers: int) -> str:
        """Return the submodules of each rank as a line of text."""
        parts = []
        for rank in range(num_workers):
            names = []
            for unit in self.units:
                if rank in unit.ranks:
                    names += unit.module_names
            description = ", ".join(names) or "idle (use replicas= or fewer workers)"
            parts.append(f"rank {rank}: {description}")
        return "; ".join(parts)


def _group_tied_modules(model: nn.Module, module_names: Sequence[str]) -> list[UpdateUnit]:
    units: list[UpdateUnit] = []
    for name in module_names:
        unit = UpdateUnit([name], nn.ModuleList([model.get_submodule(name)]))
        tensors = set(unit.parameters_and_buffers())
        if not tensors:
            continue
        tied_units = [other for other in units if tensors.intersection(other.parameters_and_buffers())]
        for tied in tied_units:
            units.remove(tied)
            unit.module_names += tied.module_names
            unit.modules += tied.modules
        units.append(unit)
    return units
