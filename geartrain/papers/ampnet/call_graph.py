"""Traces which submodules a micro-batch passes through, by running the loss function on `torch.fx` proxies.

The data is real and only the submodules' outputs are symbolic. Loops and recursion may therefore depend on the sample
and on shapes, but not on the values of activations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.fx.proxy import GraphAppendingTracer, TraceError

from geartrain.common.compute_accounting import untimed
from geartrain.common.torch_compat import FakeTensorMode
from geartrain.core.model.analysis.block_tracer import intercept_blocks
from geartrain.core.model.side_effects import preserve_numeric_attributes, preserved_buffers
from geartrain.core.strategy_api import Batch, StrategyError, Task
from geartrain.core.task.loss_group import call_in_loss_group
from geartrain.core.task.rng import fork_rng

UNSUITABLE_MODEL = "ampnet cannot train this model: "


def unsuitable_model_error(reason: str, advice: str = "move that code into a submodule") -> StrategyError:
    """Return the error for a model that cannot be trained by passing messages between its submodules."""
    return StrategyError(f"{UNSUITABLE_MODEL}{reason}.\n  {advice}, or use ddp")


@dataclass(frozen=True)
class SubmoduleCallGraph:
    """The submodule calls and tensor operations that compute the loss of one micro-batch.

    Attributes:
        calls: All calls in program order. `call.meta["index"]` is the position in this list, and
            `call.meta["grad_enabled"]` is false for calls under `torch.no_grad()`.
        loss: The call that returns the mean loss.
        num_items: The number of samples, or of items such as tokens, that the loss averages.
    """

    calls: Sequence[fx.Node]
    loss: fx.Node
    num_items: float


class _ShapeAwareProxy(fx.Proxy):
    """A `torch.fx` proxy that can be used as a length or an index, if its value follows from tensor shapes."""

    tracer: _SubmoduleCallTracer

    def __len__(self) -> int:
        return len(self.tracer.run_on_fake_tensors(self.node))

    def __index__(self) -> int:
        return int(self.tracer.evaluate_shape_expression(self.node))


class _SubmoduleCallTracer(GraphAppendingTracer):
    """A `torch.fx` tracer that records the submodule calls for one micro-batch, treating its data as constants."""

    def __init__(self, graph: fx.Graph, model: nn.Module) -> None:
        super().__init__(graph)
        self._model = model
        self._fake_mode: FakeTensorMode | None = None
        self._fake_results: dict[fx.Node, Any] = {}
        self._is_inferring = False

    def record_module_call(self, name: str, run: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Add a submodule's call to the graph instead of running it, except during shape inference."""
        if self._is_inferring:
            return run(*args, **kwargs)
        return self.create_proxy("call_module", name, tuple(args), kwargs)

    def run_on_fake_tensors(self, call: fx.Node) -> Any:
        """Return the result of a recorded call, computed on fake tensors, which have shapes but no values."""
        if self._fake_mode is None:
            self._fake_mode = FakeTensorMode(allow_non_fake_inputs=True)
        self._is_inferring = True
        # Operators that read only real scalars, such as the counter of batch norm, do run in fake mode.
        with (
            untimed(),
            fork_rng(),
            preserved_buffers(self._model),
            preserve_numeric_attributes(self._model),
            torch.no_grad(),
            self._fake_mode,
        ):
            # A stack instead of recursion, since the chain of a long sequence may exceed the recursion limit.
            pending = [call]
            while pending:
                current = pending.pop()
                missing = [node for node in current.all_input_nodes if node not in self._fake_results]
                if missing:
                    pending += [current, *missing]
                elif current not in self._fake_results:
                    self._fake_results[current] = run_fx_node(self._model, current, self._fake_results)
        self._is_inferring = False
        return self._fake_results[call]

    def evaluate_shape_expression(self, call: fx.Node) -> Any:
        """Return the result of a call like `x.size(0)`. Raises `StrategyError` if the result is a tensor."""
        result = self.run_on_fake_tensors(call)
        if isinstance(result, Tensor):
            raise unsuitable_model_error("its control flow depends on the value of an activation")
        return result

    def proxy(self, node: fx.Node) -> fx.Proxy:
        # An attribute, like `x.T`, is recorded at its first use, which may be in another gradient mode.
        node.meta["grad_enabled"] = torch.is_grad_enabled() or node.target is getattr
        return _ShapeAwareProxy(node, self)

    def to_bool(self, obj: fx.Proxy) -> bool:
        return bool(self.evaluate_shape_expression(obj.node))

    def iter(self, obj: Any) -> Iterator[Any]:
        result = self.run_on_fake_tensors(obj.node)
        if isinstance(result, Mapping):
            return iter(result)  # its keys
        return iter([obj[index] for index in range(len(result))])

    def create_arg(self, a: Any) -> Any:
        if isinstance(a, Tensor) and a.requires_grad:
            raise unsuitable_model_error("it uses a parameter outside the forward of a submodule")
        if isinstance(a, fx.Proxy | tuple | list | dict | slice):
            return super().create_arg(a)
        return a  # data and other objects stay in the graph as constants


def top_level_modules(model: nn.Module, prefix: str = "") -> Iterator[str]:
    """Yield the names of a model's children, with each `ModuleList` and `ModuleDict` replaced by its entries."""
    for name, child in model.named_children():
        if isinstance(child, nn.ModuleList | nn.ModuleDict):
            yield from top_level_modules(child, f"{prefix}{name}.")
        else:
            yield prefix + name


def trace_submodule_calls(
    task: Task, model: nn.Module, module_names: Sequence[str], batch: Batch
) -> SubmoduleCallGraph:
    """Record how the loss of `batch` is computed, without running the named submodules.

    Raises:
        StrategyError: If the code between those submodules needs the value of an activation, or uses a parameter.
    """
    graph = fx.Graph()
    tracer = _SubmoduleCallTracer(graph, model)
    try:
        with intercept_blocks(model, module_names, tracer.record_module_call):
            output: Any = call_in_loss_group(task.batch_loss, model, batch)
    except StrategyError:
        raise
    except (TraceError, TypeError, RuntimeError, ValueError, AttributeError, AssertionError) as error:
        raise unsuitable_model_error(f"torch.fx cannot trace the code between its submodules ({error})") from error
    if isinstance(output, tuple):
        loss, num_items = output
    else:
        loss = output
        num_items = batch.num_samples
    if not isinstance(loss, fx.Proxy):
        raise unsuitable_model_error("its loss does not come from the forward of a submodule")
    if isinstance(num_items, fx.Proxy):
        raise StrategyError("ampnet needs the loss's item count before forward; compute it from the labels")
    loss_call = loss.node  # an attribute, like `output.loss`, joins the graph only now
    for index, call in enumerate(graph.nodes):
        call.meta["index"] = index
        _reject_in_place_op_on_constant(call)
    return SubmoduleCallGraph(list(graph.nodes), loss_call, float(num_items))


def _reject_in_place_op_on_constant(call: fx.Node) -> None:
    """Raise `StrategyError` for an in-place update, between submodules, of a tensor that every rank has a copy of."""
    name = getattr(call.target, "__name__", str(call.target))
    is_in_place = name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))
    if is_in_place and call.op != "call_module" and call.args and isinstance(call.args[0], Tensor):
        raise unsuitable_model_error(
            f"{name} writes an activation into an existing tensor between submodules",
            advice="create a new tensor, as in `total = total + x` or with torch.stack",
        )


def run_fx_node(model: nn.Module, call: fx.Node, inputs: Mapping[fx.Node, Any]) -> Any:
    """Execute one `torch.fx` node, given the outputs of its input nodes."""
    arguments: Any = fx.map_arg((call.args, call.kwargs), inputs.__getitem__)
    args, kwargs = arguments
    if not isinstance(call.target, str):
        return call.target(*args, **kwargs)
    if call.op == "call_module":
        return model.get_submodule(call.target)(*args, **kwargs)
    target_object, *method_args = args
    return getattr(target_object, call.target)(*method_args, **kwargs)
