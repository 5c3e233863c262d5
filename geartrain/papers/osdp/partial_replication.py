"""The choice of operators to replicate in a fully sharded model, by the communication time that this saves."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from geartrain.common.module_patterns import format_module_pattern
from geartrain.papers.shared.knapsack import PerLayerKnapsackSolver
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.graph.kernel_sharding import find_matmul
from geartrain.simulator.graph.model_structure import BlockLayerCosts, ModelBlock, analyze_structure
from geartrain.simulator.graph.partitioned_model import partition_workload
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.workload.spec import ParameterSpec, Workload
from geartrain.strategies.model_parallel.parallel import Parallel

_MAX_CHOICES_PER_BLOCK = 48
_MEMORY_LEVELS = 4096


@dataclass(frozen=True)
class _ReplicationChoice:
    """The submodules of a block to replicate instead of shard, and the block's resulting communication time.

    Attributes:
        suffixes: What follows the block's name in theirs, such as ".mlp.up". The empty string is the whole block.
    """

    suffixes: tuple[str, ...]
    seconds: float
    replicated_bytes: float


class PartiallyReplicatedLayouts:
    """Partly replicated variants of an FSDP layout that trade memory for less communication, by increasing memory.

    An operator is a linear layer or a whole block. Tied and very small blocks stay sharded.
    """

    def __init__(self, sharded: Parallel, workload: Workload, placement: Placement) -> None:
        model = partition_workload(workload, sharded.layout(placement.num_workers), sharded.framework)
        self._sharded = sharded
        self._workload = model.workload
        self._placement = placement
        self._identical_blocks: dict[tuple[BlockLayerCosts, tuple[str, ...]], list[ModelBlock]] = {}
        for local in model.blocks:
            if local.units and not local.root_parameters:
                block = local.unsharded
                key = (block.template, tuple(self._linear_layers(block)))
                self._identical_blocks.setdefault(key, []).append(block)

        self._choices: list[list[_ReplicationChoice]] = []  # by block, in the order of `_identical_blocks`
        for blocks in self._identical_blocks.values():
            self._choices += [self._list_replication_choices(blocks[0])] * len(blocks)
        seconds = []
        nbytes = []
        for choices in self._choices:
            seconds.append([choice.seconds for choice in choices])
            nbytes.append([choice.replicated_bytes for choice in choices])
        self._optimum = PerLayerKnapsackSolver(seconds, nbytes, max_levels=_MEMORY_LEVELS)

    def __len__(self) -> int:
        return len(self._optimum.budgets)

    def __getitem__(self, index: int) -> Parallel:
        options = self._optimum.best_option_per_layer(index)
        chosen = [choices[option] for choices, option in zip(self._choices, options, strict=True)]
        modules: list[str] = []
        start = 0
        for blocks in self._identical_blocks.values():
            # Identical blocks may trade choices. Replicate the last ones, whose all-reduces the rest of backward hides.
            choices = sorted(chosen[start : start + len(blocks)], key=lambda choice: choice.replicated_bytes)
            start += len(blocks)
            for block, choice in zip(blocks, choices, strict=True):
                modules += [block.name + suffix for suffix in choice.suffixes]
        if not modules:
            return replace(self._sharded, overrides=None)
        return replace(self._sharded, overrides=f"{format_module_pattern(modules)}:shard=off")

    def _linear_layers(self, block: ModelBlock) -> dict[str, list[ParameterSpec]]:
        """Return the parameters of each linear layer inside `block`, by the suffix of its name."""
        owners = analyze_structure(self._workload).layer_by_parameter
        layers: dict[str, list[ParameterSpec]] = {}
        for parameter in block.parameters:
            module, _, _ = parameter.name.rpartition(".")
            owner = owners.get(parameter.name)
            if owner is None or owner.layer.name != module:
                continue
            if module.startswith(f"{block.name}.") and find_matmul(owner.layer):
                layers.setdefault(module.removeprefix(block.name), []).append(parameter)
        return layers

    def _list_replication_choices(self, block: ModelBlock) -> list[_ReplicationChoice]:
        """Return ways to replicate a sharded block's linear layers, one per total size, and one for the whole block."""
        layers = self._linear_layers(block)
        subset_by_bytes: dict[float, tuple[str, ...]] = {0: ()}
        for suffix, parameters in layers.items():
            # The subsets could double with each layer, so beyond a limit only the largest is extended.
            if len(subset_by_bytes) < _MAX_CHOICES_PER_BLOCK:
                extendable = sorted(subset_by_bytes)
            else:
                extendable = [max(subset_by_bytes)]
            layer_bytes = self._state_bytes(parameters)
            larger = {size + layer_bytes: (*subset_by_bytes[size], suffix) for size in extendable}
            subset_by_bytes = larger | subset_by_bytes  # of two subsets of one size, the earlier stays
        layers[""] = list(block.parameters)
        subset_by_bytes[self._state_bytes(layers[""])] = ("",)

        choices = []
        for nbytes, subset in subset_by_bytes.items():
            seconds = self._communication_seconds(block, [layers[suffix] for suffix in subset])
            choices.append(_ReplicationChoice(subset, seconds, nbytes))
        return choices

    def _state_bytes(self, parameters: list[ParameterSpec]) -> float:
        """Return the bytes of the weights, gradients and optimizer state of unsharded `parameters`."""
        training_state = _trainable_numel(parameters) * (1 + self._workload.optimizer_state)
        return self._workload.element_size * (sum(parameter.numel for parameter in parameters) + training_state)

    def _communication_seconds(self, block: ModelBlock, replicated: list[list[ParameterSpec]]) -> float:
        """Return the total time of a model block's collectives in one step, ignoring overlap with compute."""
        sharded = [parameter for parameter in block.parameters if not any(parameter in group for group in replicated)]
        gather = self._collective_seconds("all_gather", sum(parameter.numel for parameter in sharded))
        reduce = self._collective_seconds("reduce_scatter", _trainable_numel(sharded))
        all_reduces = sum(self._collective_seconds("all_reduce", _trainable_numel(group)) for group in replicated)
        return (self._sharded.num_microbatches or 1) * (2 * gather + reduce) + all_reduces

    def _collective_seconds(self, kind: str, numel: int) -> float:
        if numel == 0:
            return 0.0
        if kind == "all_gather":
            element_size = self._workload.compute_element_size
        elif self._sharded.reduce_dtype in ("bf16", "fp16"):
            element_size = 2
        else:
            element_size = self._workload.element_size
        num_workers = self._placement.num_workers
        padded_numel = math.ceil(numel / num_workers) * num_workers
        seconds, _ = native_collective_cost(self._placement, kind, padded_numel * element_size, element_size)
        return seconds


def _trainable_numel(parameters: list[ParameterSpec]) -> int:
    return sum(parameter.numel for parameter in parameters if parameter.index >= 0)  # a frozen one has no index
