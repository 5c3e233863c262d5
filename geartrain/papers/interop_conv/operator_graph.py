"""Records the ATen operators of a function as a `torch.fx` graph, with every dependency that restricts their order.

Operators are recorded while they run, because only real storages show which tensors alias each other.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, fx
from torch.overrides import TorchFunctionMode

from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import OpCost
from geartrain.common.tensor_trees import map_tensors, tensors_in
from geartrain.common.torch_compat import DispatchMode
from geartrain.common.torch_compat.introspection import operator_schema
from geartrain.simulator.capture.op_cost import ZERO_COST, estimate_op_cost

aten = torch.ops.aten
_RNG_STATE = "random number generator"


def dynamic_graph_error(reason: str) -> StrategyError:
    """Return the error for a model whose operators cannot be recorded once and replayed."""
    return StrategyError(f"inter_op cannot replay this model's operators: {reason}.\n  use ddp")


@dataclass(frozen=True)
class RecordedOperator:
    """One recorded ATen operator call, with the operators that it depends on and its estimated cost.

    Attributes:
        dependencies: Indices of the earlier operators that must finish first.
        numel: Elements of its first input or of its largest output, whichever is larger.
    """

    node: fx.Node
    dependencies: frozenset[int]
    cost: OpCost
    numel: int


@dataclass(frozen=True)
class OperatorGraph:
    """The ATen operators that a function ran, in program order, recorded so that they can be replayed.

    Attributes:
        inputs: Placeholders of the tensors that change between calls.
        captured: Other tensors that the function read, such as parameters and buffers, by their placeholder.
        outputs: The function's result, with a node in place of each tensor.
    """

    operators: Sequence[RecordedOperator]
    inputs: Sequence[fx.Node]
    captured: dict[fx.Node, Tensor]
    outputs: Any


def record_operators(function: Callable[[], Any], inputs: Sequence[Tensor]) -> OperatorGraph:
    """Call `function`, which reads `inputs`, and return its operators, including those of any backward pass in it.

    Raises:
        StrategyError: If Python code or a shape depends on the values in a tensor, or a tensor is sparse.
    """
    recorder = _OperatorGraphRecorder(inputs)
    with _RejectTensorValueReads(), recorder:
        result = function()
    outputs = map_tensors(result, recorder.fx_node_for_tensor)
    return OperatorGraph(recorder.operators, recorder.inputs, recorder.captured, outputs)


class _RejectTensorValueReads(TorchFunctionMode):
    """Raises if code reads a tensor's values without going through the dispatcher while a step is recorded."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (Tensor.tolist, Tensor.numpy, Tensor.__array__):
            raise dynamic_graph_error(f"it reads a tensor's values with {func.__name__}()")
        return func(*args, **(kwargs or {}))


class _OperatorGraphRecorder(DispatchMode):
    """Runs each ATen operator, and records it with the earlier operators that it must follow."""

    def __init__(self, inputs: Sequence[Tensor]) -> None:
        super().__init__()
        self._graph = fx.Graph()
        self.inputs = [self._graph.placeholder("input") for _ in inputs]
        self.captured: dict[fx.Node, Tensor] = {}
        self.operators: list[RecordedOperator] = []
        self._nodes = dict(zip(inputs, self.inputs, strict=True))  # also keeps storages from being reused
        self._indices: dict[fx.Node, int] = {}
        self._last_writer: dict[object, int] = {}
        self._readers: dict[object, set[int]] = defaultdict(set)

    def fx_node_for_tensor(self, tensor: Tensor) -> Any:
        """Return the node that produces `tensor`, or a new placeholder if no recorded operator does."""
        if tensor not in self._nodes:
            self._nodes[tensor] = self._graph.placeholder("captured")
            self.captured[self._nodes[tensor]] = tensor
        return self._nodes[tensor]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if _is_data_dependent_op(func, args):
            raise dynamic_graph_error(f"a branch, number or shape depends on a tensor's values ({func})")
        if "c10d" in func.namespace:
            raise dynamic_graph_error(f"its loss communicates with other ranks ({func})")
        if func is aten.lift_fresh.default:  # each replay needs its own copy of a `torch.tensor(...)`
            func = aten.lift_fresh_copy.default
        if func is aten.convolution_backward.default:
            *other_args, (needs_input_grad, needs_weight_grad, needs_bias_grad) = args
            if needs_input_grad and needs_weight_grad:
                # Only the input's gradient is on the critical path, so the weight's gradient becomes its own operator.
                input_grad, _, _ = self._run(func, (*other_args, [True, False, False]), {})
                _, weight_grad, bias_grad = self._run(func, (*other_args, [False, True, needs_bias_grad]), {})
                return input_grad, weight_grad, bias_grad
        return self._run(func, args, kwargs or {})

    def _run(self, func: Any, args: Any, kwargs: Any) -> Any:
        result = func(*args, **kwargs)
        inputs = list(tensors_in((args, kwargs)))
        outputs = list(tensors_in(result))
        if any(tensor.layout != torch.strided for tensor in inputs + outputs):
            raise dynamic_graph_error(f"it uses sparse tensors ({func})")
        written: list[object] = [tensor.untyped_storage() for tensor in _mutated_tensors(func, args, kwargs)]
        if torch.Tag.nondeterministic_seeded in func.tags:
            written.append(_RNG_STATE)  # keeps random operators in order, so that each draws the same numbers
        read = [tensor.untyped_storage() for tensor in inputs]
        conflicts = self._record_storage_accesses(read, written)
        node_args, node_kwargs = map_tensors((args, kwargs), self.fx_node_for_tensor)
        node = self._graph.call_function(func, node_args, node_kwargs)
        numel = max((tensor.numel() for tensor in inputs[:1] + outputs), default=0)
        self._add_operator(node, result, conflicts, estimate_op_cost(func, args, kwargs, result), numel)
        return result

    def _record_storage_accesses(self, read: Sequence[object], written: Sequence[object]) -> set[int]:
        """Note the storages that the next operator accesses, and return the earlier operators that conflict with it."""
        index = len(self.operators)
        # Any access follows the last write, and a write also follows all reads since then.
        conflicts = {self._last_writer[storage] for storage in (*read, *written) if storage in self._last_writer}
        for storage in written:
            conflicts |= self._readers.pop(storage, set())
            self._last_writer[storage] = index
        for storage in read:
            self._readers[storage].add(index)
        return conflicts

    def _add_operator(self, node: fx.Node, result: Any, conflicts: Iterable[int], cost: OpCost, numel: int) -> None:
        producers = [self._indices[source] for source in node.all_input_nodes if source in self._indices]
        self._indices[node] = len(self.operators)
        self.operators.append(RecordedOperator(node, frozenset((*producers, *conflicts)), cost, numel))
        if isinstance(result, Tensor):
            self._nodes[result] = node
        elif isinstance(result, tuple | list):
            # An fx node has one value, so each of several results gets a node that selects it.
            for position, item in enumerate(result):
                if item is not None:
                    item_node = self._graph.call_function(operator.getitem, (node, position))
                    self._add_operator(item_node, item, conflicts=(), cost=ZERO_COST, numel=0)


def _is_data_dependent_op(func: Any, args: Any) -> bool:
    if func is aten.index.Tensor:  # its tag says so, but that applies only to masks
        return any(index.dtype in (torch.bool, torch.uint8) for index in tensors_in(args[1]))
    return torch.Tag.data_dependent_output in func.tags or torch.Tag.dynamic_output_shape in func.tags


def _mutated_tensors(func: Any, args: Any, kwargs: Any) -> Iterable[Tensor]:
    schema = operator_schema(func).arguments
    values = {argument.name: value for argument, value in zip(schema, args, strict=False)} | kwargs
    names = [argument.name for argument in schema if argument.alias_info and argument.alias_info.is_write]
    if values.get("training"):  # the schemas of batch norm do not declare these updates
        names += ["running_mean", "running_var"]
    return tensors_in([values.get(name) for name in names])
