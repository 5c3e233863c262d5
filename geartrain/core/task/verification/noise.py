"""Replaces the random tensors of a training step, so that two computations of it can be compared. Dropout is off.

    ConstantNoise    every random tensor is a constant, which does not depend on how a batch is divided
    PortableNoise    every random tensor comes from the CPU's global generator, which all devices can repeat

Both work below autograd, so they also cover the layers that activation checkpointing computes again.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

import torch
from torch import Tensor

from geartrain.common.torch_compat import DispatchMode, in_backward, tree_map
from geartrain.common.torch_compat.introspection import operator_schema
from geartrain.common.torch_compat.modules import mutated_arguments

aten = torch.ops.aten

USUAL_CONSTANT = 0.37  # in the range of every distribution, and special in none
_DROPOUT_ARGUMENTS = ("dropout_p", "dropout")  # fused attention and recurrent layers draw their masks themselves


class NoiseMode(DispatchMode):
    """Turns dropout off, and lets a subclass replace the other random tensors.

    Args:
        is_paused: Returns whether the operators are ours and not the step's, such as those of a codec.

    Attributes:
        has_16_bits: Whether the step has rounded its values more than float32 does.
        has_noise: Whether it has drawn any random tensor besides those of dropout.
        on_write: Called with each tensor that an operator is about to change.
        free_memory: Called if an operator lacks memory. Returns whether it should try again.
    """

    supports_higher_order_operators = True

    def __init__(self, is_paused: Callable[[], bool] = lambda: False) -> None:
        super().__init__()
        self._is_paused = is_paused
        self.has_16_bits = False
        self.has_noise = False
        self.on_write: Callable[[Tensor], None] = lambda tensor: None
        self.free_memory: Callable[[], bool] = lambda: False
        self._mask: tuple[Tensor, float, Tensor, bool] | None = None  # with what to undo if it is dropout's

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self._is_paused() or not hasattr(op, "tags"):
            return op(*args, **kwargs)
        try:
            return self._run(op, args, kwargs)
        except torch.OutOfMemoryError:
            if not self.free_memory():
                raise
        return self._run(op, args, kwargs)

    def _run(self, op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        for value in mutated_arguments(op, args, kwargs):
            for tensor in value if isinstance(value, list | tuple) else [value]:
                if isinstance(tensor, Tensor):
                    self.on_write(tensor)
        if op is aten.native_dropout.default:
            return args[0].clone(), torch.ones_like(args[0], dtype=torch.bool)
        if op is aten.native_dropout_backward.default:
            return args[0].clone()
        if self._ends_dropout(op, args):
            return args[0].fill_(1)
        if (position := _dropout_position(op)) is not None:
            args = [0.0 if index == position else value for index, value in enumerate(args)]
            kwargs = {name: 0.0 if name in _DROPOUT_ARGUMENTS else value for name, value in kwargs.items()}
        elif torch.Tag.nondeterministic_seeded in op.tags and "rrelu" not in op.name():  # it keeps its noise
            return self._draw(op, args, kwargs)
        result = op(*args, **kwargs)
        self.has_16_bits = self.has_16_bits or (
            _is_coarse(op, result) and not in_backward()
        )  # there, a codec may round
        return result

    def _draw(self, op: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        generator = kwargs.get("generator")
        if generator is not None and self._keeps(generator):
            return op(*args, **kwargs)
        state = torch.get_rng_state()
        result = op(*args, **kwargs)
        if not isinstance(result, Tensor) or result.is_meta:
            return result
        torch.set_rng_state(state)  # a device's operator would not have advanced it
        if op is aten.bernoulli_.float:
            self._mask = (result, args[1] if len(args) > 1 else kwargs.get("p", 0.5), state, self.has_noise)
        self.has_noise = True
        self._replace(result, op, args, kwargs)
        return result

    def _keeps(self, generator: torch.Generator) -> bool:
        return in_backward()  # it is a codec's, which the nodes may have in common

    def _ends_dropout(self, op: Any, args: Any) -> bool:
        """On a CPU, dropout fills a mask, and then divides it by its mean."""
        if self._mask is None:
            return False
        mask, mean, state, had_noise = self._mask
        self._mask = None
        is_dropout = op.overloadpacket is aten.div_ and args[0] is mask and math.isclose(float(args[1]), mean)
        if is_dropout:
            torch.set_rng_state(state)
            self.has_noise = had_noise
        return is_dropout

    def _replace(self, result: Tensor, op: Any, args: Any, kwargs: dict[str, Any]) -> None:
        raise NotImplementedError


class ConstantNoise(NoiseMode):
    """For the split test.

    Example:
        >>> with ConstantNoise():
        ...     torch.nn.functional.dropout(torch.rand(2), p=0.9)
        tensor([0.3700, 0.3700])
    """

    def __init__(self, is_paused: Callable[[], bool] = lambda: False, constant: float = USUAL_CONSTANT) -> None:
        super().__init__(is_paused)
        self._constant = constant

    def _replace(self, result: Tensor, op: Any, args: Any, kwargs: dict[str, Any]) -> None:
        name = op.overloadpacket.__name__
        if name == "randperm":  # not the identity, which would hide that mixup couples the samples
            result.copy_(torch.arange(len(result)).roll(1))
        elif name == "multinomial":
            result.copy_(args[0].topk(args[1]).indices if args[1] <= args[0].shape[-1] else torch.zeros(()))
        elif op is aten.bernoulli.default:  # a mask must spare what it never covers, such as padding
            result.copy_(args[0] > 0)
        elif name.startswith("bernoulli"):
            result.fill_(1)
        elif name.startswith(("randint", "random")):
            bounds = [value for value in args if isinstance(value, int)]
            low, high = [0, 1, *bounds][-2:] if len(bounds) != 1 else (0, bounds[0])
            result.fill_(low + int(self._constant * (high - low)))
        elif name == "normal" and isinstance(args[0], Tensor):
            result.copy_(args[0] + self._constant * args[1] if len(args) > 1 else args[0])
        else:
            result.fill_(self._constant)


class PortableNoise(NoiseMode):
    """For the audit. Seed the global generators first. The step is a sound one, so its gradient can be applied."""

    def __init__(self, is_paused: Callable[[], bool] = lambda: False) -> None:
        super().__init__(is_paused)
        self._fresh_seeds: set[int] = set()

    def _keeps(self, generator: torch.Generator) -> bool:
        """A loop that seeds a generator on the CPU in each step already draws the same on all nodes."""
        seed = generator.initial_seed()
        is_on_cpu = generator.device.type == "cpu"
        if is_on_cpu and torch.equal(generator.get_state(), torch.Generator().manual_seed(seed).get_state()):
            self._fresh_seeds.add(seed)
        return (is_on_cpu and seed in self._fresh_seeds) or super()._keeps(generator)

    def _replace(self, result: Tensor, op: Any, args: Any, kwargs: dict[str, Any]) -> None:
        # An operator that no CPU has keeps its own numbers. The audit then fails, but not the main node's step.
        with suppress(RuntimeError):
            args, kwargs = tree_map(_portable_argument, (args, kwargs))
            result.copy_(op(*args, **kwargs))


def _portable_argument(value: Any) -> Any:
    """The numbers depend on the generator, on the device, on the dtype and on the layout in memory."""
    if isinstance(value, Tensor):
        dtype = _portable_argument(value.dtype)
        return value.detach().to("cpu", dtype, copy=True, memory_format=torch.contiguous_format)
    if isinstance(value, torch.dtype):
        return torch.float32 if value.is_floating_point else value
    if isinstance(value, torch.device):
        return torch.device("cpu")
    return None if isinstance(value, torch.Generator) else value


@cache
def _dropout_position(op: Any) -> int | None:
    for position, argument in enumerate(operator_schema(op).arguments):
        if argument.name in _DROPOUT_ARGUMENTS and str(argument.type) == "float":
            return position
    return None


def _is_coarse(op: Any, result: Any) -> bool:
    """NVIDIA's GPUs round the operands of convolutions to 10 bits by default, and those of products if asked to."""
    if not isinstance(result, Tensor) or not result.is_floating_point():
        return False
    if result.dtype.itemsize < 4:
        return True
    if not result.is_cuda:
        return False
    if op is aten.convolution.default or "cudnn" in op.name():
        return True
    return op in (aten.mm.default, aten.addmm.default) and torch.backends.cuda.matmul.fp32_precision == "tf32"
