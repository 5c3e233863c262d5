"""`Stretch`: some blocks of any model as a module of its own, which runs the model's own forward.

    blocks before mine     return tensors of the right shape, and the last of them what earlier workers handed on
    mine                   compute
    the first after them   ends the forward; what my last block returned is handed on

What a model does between its blocks, as adding up embeddings or making masks, every worker does for itself. So models
can be cut into stages as their authors wrote them. `geartrain.perf.capture.blocks` finds where.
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
from geartrain.models.tracing.meta_device import KnownShapes
from geartrain.perf.capture.accounting import uncharged
from geartrain.perf.capture.blocks import Flow
from geartrain.perf.capture.memory_tracker import tensors_in, with_tensors


@dataclass
class _Model:
    """The model that a stretch is cut from.

    Attributes:
        whole: until other blocks are no longer needed.
        shapes: the same on the meta device, as it was made.
        shell: with the blocks of the stretch, and without the others.
        flow: what goes from block to block, for inputs of the last shape.
        taken, given: the block that hands on what comes in, and what goes out, and which of its tensors that is.
    """

    whole: nn.Module
    shapes: nn.Module
    shell: Callable[[Tensor | None], Tensor] | None = None
    flow: Flow | None = None
    taken: tuple[str, int] | None = None
    given: tuple[str, int] | None = None


class Stretch(nn.Sequential):
    """One worker's blocks; all else of the model, but for other blocks, is copied.

    Args:
        model: the whole one.
        shapes: the same on the meta device, as it was made.
        names: of the blocks, in the order in which they run.
    """

    def __init__(self, model: nn.Module, shapes: nn.Module, names: Sequence[str]) -> None:
        super().__init__(*(model.get_submodule(name) for name in names))
        self._names, self._of = tuple(names), _Model(model, shapes)  # so that only the blocks are its modules
        self._received = self._result = torch.empty(0)
        self._hooks = list[Any]()

    def close(self) -> None:
        """Leave the blocks as they were."""
        for hook in self._hooks:
            hook.remove()

    def prepare(self, inputs: Tensor) -> None:
        """Learn what blocks return for inputs of the model of this shape; before the first forward with them."""
        of, like = self._of, torch.empty(inputs.shape, dtype=inputs.dtype, device="meta")
        with uncharged(), KnownShapes():
            of.flow = flow = Flow(of.shapes, lambda: of.shapes(like), len(like))
        places = [flow.order.index(name) for name in self._names if name in flow.order]
        first, last = min(places), max(places)
        of.taken = flow.handed_on(first - 1) if first else None
        of.given = flow.handed_on(last) if last < len(flow.order) - 1 else None
        if of.shell is None:
            of.shell = self._made(flow, flow.order[last + 1 :])
            of.whole = of.shapes  # other blocks are no longer needed

    def _made(self, flow: Flow, after: Sequence[str]) -> nn.Module:
        """The model without the blocks of others."""
        whole = self._of.whole
        memo: dict[int, Any] = {id(block): block for block in self}
        for name in flow.order:
            block = whole.get_submodule(name)
            if id(block) not in memo and not flow.everywhere(name):
                memo[id(block)] = _without_parameters(block, self._end if name in after else partial(self._skip, name))
        if self._of.given:
            self._hooks.append(whole.get_submodule(self._of.given[0]).register_forward_hook(self._keep))
        return copy.deepcopy(whole, memo)

    def _skip(self, name: str, *given: Any, **more: Any) -> Any:
        """What a block before mine returns."""
        flow, taken = self._of.flow, self._of.taken
        assert flow is not None, "it was prepared"
        returned, device = flow.returned[name], self._received.device
        coming = [*tensors_in(returned)][taken[1]] if taken and taken[0] == name else None

        def found(tensor: Tensor) -> Tensor:
            if tensor is coming:
                return self._received
            return torch.zeros(tensor.shape, dtype=tensor.dtype, device=device)

        return with_tensors(returned, found)

    def _keep(self, module: nn.Module, given: Any, output: Any) -> None:
        """My last block has run."""
        assert self._of.given is not None, "nothing is kept of the last blocks"
        self._result = [*tensors_in(output)][self._of.given[1]].clone()  # the model may go on in place

    def _end(self, *given: Any, **more: Any) -> Any:
        """A later block begins."""
        raise _End

    def forward(self, received: Tensor, *, inputs: Tensor | None = None) -> Tensor:
        """What the next worker needs, or what the model returns.

        Args:
            received: from the worker before; for the first blocks the inputs of the model.
            inputs: of the model, for all others.
        """
        assert self._of.shell is not None, "it was prepared"
        self._received = received.clone() if received.requires_grad else received
        try:
            found = self._of.shell(received if self._of.taken is None else inputs)
        except _End:
            found = self._result
        except AttributeError as error:
            raise StrategyError(
                f"this model cannot be cut into stages: between its blocks it uses what another stage has ({error}).\n"
                "  call that in a module of its own"
            ) from error
        self._received = self._result = torch.empty(0)
        return found


class _End(Exception):
    """All blocks of this worker have run."""


def _without_parameters(block: nn.Module, forward: Callable[..., Any]) -> nn.Module:
    """A block with the attributes that a model may look at, and another forward."""
    found = copy.copy(block)
    hooks = {
        name: type(value)() for name, value in vars(block).items() if name.endswith(("_hooks", "_hooks_with_kwargs"))
    }
    inner = {name: module and _without_parameters(module, forward) for name, module in block.named_children()}
    vars(found).update(_parameters={}, _buffers={}, _modules=inner, forward=forward, **hooks)
    return found
