"""Finds out from a forward pass whether its backward pass will run the same operators as an earlier one.

PyTorch's own backward formulas depend only on the forward operators, their arguments other than tensor values, and the
autograd graph. Python code that runs during backward may do anything, so a pass with such code never counts as a
repetition: an `autograd.Function`, a hook, a tensor subclass or a recomputation.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import is_repeatable_hook
from geartrain.common.op_cost import OpCost
from geartrain.common.torch_compat.autograd_dispatch import next_autograd_sequence_nr
from geartrain.common.torch_compat.autograd_graph import (
    AutogradGraph,
    gradient_hooks,
    has_saved_tensors_hooks,
    num_registered_hooks,
    read_autograd_graph,
)
from geartrain.common.torch_compat.introspection import storage_data_address

_SPECIAL_FLOATS = frozenset({-2.0, -1.0, -0.5, 0.0, 0.5, 1.0, 2.0, 3.0})
"""Factors and exponents for which backward formulas have shortcuts. Others, such as an annealed weight, are alike."""

_MODE_DEPENDENT_NODES = ("Prod", "Cumprod", "Linalg")
"""Backward formulas that round differently under a dispatch mode, so that reuse would change the gradients."""


@dataclass(frozen=True)
class BackwardPass:
    """A backward pass that is about to run.

    Attributes:
        key: Equal for passes that run the same operators. It holds ids, so it is valid only while this object lives.
        written_addresses: Memory that the forward pass has modified in place, but not allocated.
    """

    key: Hashable
    model: nn.Module
    leaves: list[Tensor]
    node_types: set[type]
    forward_costs: list[OpCost]
    written_addresses: set[int]

    def is_repeatable(self) -> bool:
        """Return whether passes with an equal key may run without a dispatch mode. Slow, so cache the result."""
        return not any(node_type.__name__.startswith(_MODE_DEPENDENT_NODES) for node_type in self.node_types)

    def is_private(self) -> bool:
        """Return whether the step writes only its own model's tensors. Simulated ranks share all global variables."""
        parameters = set(self.model.parameters())
        if not parameters.issuperset(self.leaves):
            return False
        return self.written_addresses <= _model_addresses(self.model)


class ForwardOpTrace:
    """Collects what determines the next backward pass of `model`.

    Args:
        key: The state of the caller's repeatable hooks.

    Attributes:
        has_python_backward: Whether Python code is known to run in the backward pass.
    """

    def __init__(self, model: nn.Module, key: Hashable) -> None:
        self._model = model
        self._key = key
        self._first_sequence_nr = next_autograd_sequence_nr()
        self._num_hooks = num_registered_hooks()
        self._parts: list[Hashable] = []
        self._costs: list[OpCost] = []
        self._allocated: set[int] = set()
        self._written: set[int] = set()
        self._inputs: dict[int, Tensor] = {}
        self.has_python_backward = False

    def following(self) -> ForwardOpTrace:
        """Return an empty trace for the next micro-batch."""
        return ForwardOpTrace(self._model, (self._key, "next"))

    def add_view(self, func: Any, args: Any, kwargs: Any) -> None:
        """Add an operator without regard to its tensors, whose shapes follow from earlier operators."""
        parts = self._parts
        parts += (id(func), next_autograd_sequence_nr() - self._first_sequence_nr)
        for value in chain(args, kwargs.values()) if kwargs else args:
            kind = type(value)
            if kind is Tensor:
                continue
            if kind is list:
                if value and type(value[0]) is int:
                    parts.append(tuple(value))
            elif kind is int or kind is bool or kind is str:
                parts.append(value)
            elif kind is float:
                parts.append(value if value in _SPECIAL_FLOATS else None)

    def add(self, func: Any, args: Any, kwargs: Any, result: Any, cost: OpCost) -> None:
        """Add any other operator. `cost` must come from an `OpCostCache`, so that its id stands for the shapes."""
        self.add_view(func, args, kwargs)
        self._parts.append(id(cost))
        self._costs.append(cost)
        if has_saved_tensors_hooks():
            self.has_python_backward = True
        self._add_inputs(args)
        if (args and result is args[0]) or (kwargs and "out" in kwargs):
            address = _address(result)
            if address not in self._allocated:
                self._written.add(address)
        elif type(result) is tuple:
            self._allocated.update(map(_address, result))
        else:
            self._allocated.add(_address(result))

    def _add_inputs(self, values: Any) -> None:
        for value in values:
            if type(value) is list:
                self._add_inputs(value)
            elif isinstance(value, Tensor):
                address = _address(value)
                if address and address not in self._allocated:
                    self._inputs[address] = value

    def input_storages(self) -> list[torch.UntypedStorage]:
        """Return the CPU memory that the forward pass has used, and that neither it nor the model has allocated."""
        own_addresses = _model_addresses(self._model)
        return [tensor.untyped_storage() for address, tensor in self._inputs.items() if address not in own_addresses]

    def backward_pass(self, loss: Tensor, gradient: Tensor) -> BackwardPass | None:
        """Describe `loss.backward(gradient)`, or return None if its operators cannot be known before it runs."""
        if self.has_python_backward or num_registered_hooks() != self._num_hooks or torch.is_anomaly_enabled():
            return None
        graph = read_autograd_graph(loss, self._first_sequence_nr)
        if graph is None:
            return None
        leaf_states = _leaf_states(graph)
        if leaf_states is None:
            return None
        key = (self._model, self._key, tuple(self._parts), graph.structure, leaf_states, gradient.shape)
        return BackwardPass(key, self._model, graph.leaves, graph.node_types, self._costs, self._written)


def _leaf_states(graph: AutogradGraph) -> tuple[Hashable, ...] | None:
    """Return what determines how the leaves accumulate their gradients, or None if one has an unknown hook."""
    states: list[Hashable] = []
    for leaf in graph.leaves:
        hooks = gradient_hooks(leaf)
        if leaf.layout is not torch.strided or not all(map(is_repeatable_hook, hooks)):
            return None
        states += (id(leaf), leaf.shape, leaf.stride(), leaf.grad is None, len(hooks))
    return tuple(states)


def _model_addresses(model: nn.Module) -> set[int]:
    return {_address(tensor) for tensor in chain(model.parameters(), model.buffers())}


def _address(value: Any) -> int:
    """Return the address of a dense tensor's storage, and 0 for any other value."""
    if not isinstance(value, Tensor) or value.layout is not torch.strided or not value.is_cpu:
        return 0
    return storage_data_address(value)
