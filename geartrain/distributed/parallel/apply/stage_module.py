"""Runs a range of any model's blocks as a pipeline stage, through the model's own forward.

    earlier blocks    stubs that return zeros, except for the activations from the previous stage
    local blocks      run normally
    the next block    aborts forward; the last local block's output becomes the stage's output

Every stage repeats the code between blocks, such as summing embeddings or building masks, so models need no changes.
`geartrain.perf.capture.blocks` finds the split points.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.models.tracing.meta_device import MetaShapeCache
from geartrain.perf.capture.accounting import uncharged
from geartrain.perf.capture.blocks import BlockDataflow
from geartrain.perf.capture.memory_tracker import map_tensors, tensors_in


@dataclass
class _SourceModel:
    """The model that a `StageModule` is extracted from.

    Attributes:
        full: The full model, released once other stages' blocks are no longer needed.
        meta_model: The unmodified model on the meta device.
        pruned: The model with other stages' blocks replaced by stubs.
        flow: Data flow between blocks for the latest input shape.
        input_source, output_source: `(block name, tensor index)` that produces the stage's input and output.
    """

    full: nn.Module
    meta_model: nn.Module
    pruned: Callable[[Tensor | None], Tensor] | None = None
    flow: BlockDataflow | None = None
    input_source: tuple[str, int] | None = None
    output_source: tuple[str, int] | None = None


class StageModule(nn.Sequential):
    """A pipeline stage that holds some of a model's blocks and a copy of everything between blocks.

    Args:
        model: The full model.
        meta_model: The unmodified model on the meta device.
        names: Names of this stage's blocks, in execution order.
    """

    def __init__(self, model: nn.Module, meta_model: nn.Module, names: Sequence[str]) -> None:
        super().__init__(*(model.get_submodule(name) for name in names))
        # Wrapped so that they are not registered as submodules.
        self._names, self._source = tuple(names), _SourceModel(model, meta_model)
        self._received = self._result = torch.empty(0)
        self._hooks = list[Any]()

    def close(self) -> None:
        """Remove the hooks registered on the blocks."""
        for hook in self._hooks:
            hook.remove()

    def prepare(self, inputs: Tensor) -> None:
        """Trace the blocks' output shapes for `inputs`. Call before the first forward with a new shape."""
        source, meta_inputs = self._source, torch.empty(inputs.shape, dtype=inputs.dtype, device="meta")
        with uncharged(), MetaShapeCache():
            source.flow = flow = BlockDataflow(
                source.meta_model, lambda: source.meta_model(meta_inputs), len(meta_inputs)
            )
        indices = [flow.order.index(name) for name in self._names if name in flow.order]
        first, last = min(indices), max(indices)
        source.input_source = flow.boundary_output(first - 1) if first else None
        source.output_source = flow.boundary_output(last) if last < len(flow.order) - 1 else None
        if source.pruned is None:
            source.pruned = self._build_pruned_model(flow, flow.order[last + 1 :])
            source.full = source.meta_model  # other blocks are no longer needed

    def _build_pruned_model(self, flow: BlockDataflow, after: Sequence[str]) -> nn.Module:
        """Return a copy of the model with other stages' blocks replaced by stubs."""
        full = self._source.full
        memo: dict[int, Any] = {id(block): block for block in self}
        for name in flow.order:
            block = full.get_submodule(name)
            if id(block) not in memo and not flow.is_output_replicated(name):
                memo[id(block)] = _without_parameters(
                    block, self._stop_forward if name in after else partial(self._stub_forward, name)
                )
        if self._source.output_source:
            self._hooks.append(
                full.get_submodule(self._source.output_source[0]).register_forward_hook(self._capture_output)
            )
        return copy.deepcopy(full, memo)

    def _stub_forward(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Return an earlier block's output: zeros, with the received activations at the stage boundary."""
        flow, input_source = self._source.flow, self._source.input_source
        assert flow is not None, "it was prepared"
        returned, device = flow.outputs[name], self._received.device
        boundary_tensor = [*tensors_in(returned)][input_source[1]] if input_source and input_source[0] == name else None

        def substitute(tensor: Tensor) -> Tensor:
            if tensor is boundary_tensor:
                return self._received
            return torch.zeros(tensor.shape, dtype=tensor.dtype, device=device)

        return map_tensors(returned, substitute)

    def _capture_output(self, module: nn.Module, args: Any, output: Any) -> None:
        """Save the output of this stage's last block."""
        assert self._source.output_source is not None, "nothing is kept of the last blocks"
        # Later code may modify it in place.
        self._result = [*tensors_in(output)][self._source.output_source[1]].clone()

    def _stop_forward(self, *args: Any, **kwargs: Any) -> Any:
        """Abort the model's forward on reaching a later stage's block."""
        raise _StopForward

    def forward(self, received: Tensor, *, inputs: Tensor | None = None) -> Tensor:
        """Return the activations for the next stage, or the model output on the last stage.

        Args:
            received: Activations from the previous stage, or the model inputs on the first stage.
            inputs: The model inputs, required on all other stages.
        """
        assert self._source.pruned is not None, "it was prepared"
        self._received = received.clone() if received.requires_grad else received
        try:
            output = self._source.pruned(received if self._source.input_source is None else inputs)
        except _StopForward:
            output = self._result
        except AttributeError as error:
            raise StrategyError(
                f"this model cannot be cut into stages: between its blocks it uses what another stage has ({error}).\n"
                "  call that in a module of its own"
            ) from error
        self._received = self._result = torch.empty(0)
        return output


class _StopForward(Exception):
    """Raised to leave the model's forward once this stage's blocks have run."""


def _without_parameters(block: nn.Module, forward: Callable[..., Any]) -> nn.Module:
    """Return a copy of `block` with its attributes but no parameters, and with `forward` replaced."""
    stub = copy.copy(block)
    hooks = {
        name: type(value)() for name, value in vars(block).items() if name.endswith(("_hooks", "_hooks_with_kwargs"))
    }
    children = {name: module and _without_parameters(module, forward) for name, module in block.named_children()}
    vars(stub).update(_parameters={}, _buffers={}, _modules=children, forward=forward, **hooks)
    return stub
