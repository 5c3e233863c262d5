"""Divides a model's submodules into independently updated groups, and assigns the groups to ranks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, fx, nn

from geartrain.distributed.parallel.side_effects import preserved_buffers
from geartrain.perf.capture.op_cost import record_op_costs
from geartrain.strategies.model_parallel.ampnet.call_graph import (
    SubmoduleCallGraph,
    run_fx_node,
    top_level_modules,
    trace_submodule_calls,
)
from geartrain.training.strategy_api import Task
from geartrain.training.task.rng import fork_rng

NUM_EXAMPLE_SAMPLES = 4
_FLOP_PER_BYTE = 10  # weighs memory traffic against arithmetic, roughly as on a GPU in float32


@dataclass(eq=False)
class SubmoduleGroup:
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
    """The static assignment of a model's submodules to ranks. All are on rank 0 before `assign_to_ranks`."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        self.task = task
        self.model = model
        self.module_names = list(task.split_points() or top_level_modules(model))
        self.nodes = _group_tied_modules(model, self.module_names)
        self._node_by_module = {name: node for node in self.nodes for name in node.module_names}

    def submodule_group_of(self, call: fx.Node) -> SubmoduleGroup | None:
        """Return the submodule group that executes a traced call, or None if the call has no parameters or buffers."""
        return self._node_by_module.get(str(call.target)) if call.op == "call_module" else None

    def assign_to_ranks(self, num_workers: int, replicas: int, device: torch.device) -> None:
        """Give each rank consecutive submodules of similar total cost, and replicate the costliest on spare ranks."""
        costs = self._estimate_compute_costs(device)
        costliest = max(self.nodes, key=costs.__getitem__)
        costs[costliest] /= replicas
        groups = [[node] for node in self.nodes]
        while len(groups) > num_workers - replicas + 1:
            pairs = [left + right for left, right in pairwise(groups)]
            cheapest = min(pairs, key=lambda pair: sum(costs[node] for node in pair))
            start = pairs.index(cheapest)
            groups[start : start + 2] = [cheapest]
        for rank, group in enumerate(groups):
            for node in group:
                node.ranks = [rank]
        costliest.ranks += range(len(groups), len(groups) + replicas - 1)

    def _estimate_compute_costs(self, device: torch.device) -> dict[SubmoduleGroup | None, float]:
        costs: dict[SubmoduleGroup | None, float] = defaultdict(float)
        outputs: dict[fx.Node, Any] = {}

        def execute(call: fx.Node) -> None:
            outputs[call] = run_fx_node(self.model, call, outputs)

        with fork_rng(0), torch.no_grad(), preserved_buffers(self.model), self.task.autocast_context(device):
            batch = self.task.example_batch(NUM_EXAMPLE_SAMPLES).to(device)
            for call in trace_submodule_calls(self.task, self.model, self.module_names, batch).calls:
                for cost in record_op_costs(partial(execute, call)):
                    costs[self.submodule_group_of(call)] += cost.flop + _FLOP_PER_BYTE * cost.nbytes
        return costs

    def rank_by_fx_node(self, graph: SubmoduleCallGraph, microbatch: int) -> dict[fx.Node, int]:
        """Return the rank that runs each `torch.fx` node. Nodes without parameters follow their last input."""
        ranks: dict[fx.Node, int] = {}
        for call in graph.calls:
            if node := self.submodule_group_of(call):
                ranks[call] = node.ranks[microbatch % len(node.ranks)]
            elif call.all_input_nodes:
                ranks[call] = ranks[max(call.all_input_nodes, key=lambda producer: producer.meta["index"])]
            else:
                ranks[call] = 0
        return ranks

    def describe(self, num_workers: int) -> str:
        """Return the submodules of each rank as a line of text."""
        parts = []
        for rank in range(num_workers):
            names = [name for node in self.nodes if rank in node.ranks for name in node.module_names]
            parts.append(f"rank {rank}: {', '.join(names) or 'idle (use replicas= or fewer ranks)'}")
        return "; ".join(parts)


def _group_tied_modules(model: nn.Module, module_names: Sequence[str]) -> list[SubmoduleGroup]:
    nodes: list[SubmoduleGroup] = []
    for name in module_names:
        node = SubmoduleGroup([name], nn.ModuleList([model.get_submodule(name)]))
        tensors = set(node.parameters_and_buffers())
        for tied in [other for other in nodes if tensors.intersection(other.parameters_and_buffers())]:
            nodes.remove(tied)
            node.module_names += tied.module_names
            node.modules += tied.modules
        if tensors:
            nodes.append(node)
    return nodes
