"""Constant folding for steps that run on meta tensors.

Models build position ids, masks and lengths with `torch.arange` and similar calls, and some branch on them. These
values are the same in every step, so small tensors are also computed on the CPU. Others test their activations
for overflow, and a traced step is one without any.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from geartrain.common.tensor_trees import map_tensors, storage_key, tensors_in
from geartrain.common.torch_compat import without_dispatch_modes
from geartrain.common.torch_compat.introspection import operator_schema

_MAX_FOLDED_NUMEL = 1 << 22
"""Maximum number of elements of a constant-folded tensor."""


class ConstantFolder:
    """Tracks the values of constant meta tensors. Takes operators as `__torch_dispatch__` does."""

    def __init__(self) -> None:
        self._values: dict[StorageWeakRef, Tensor] = {}
        self._overflow_tests: dict[StorageWeakRef, bool] = {}

    def known_values(self, tensor: Tensor) -> Tensor | None:
        """Return a CPU tensor with the constant values of a meta tensor or its view, or None if they are unknown."""
        if tensor.device.type != "meta":
            return tensor
        stored = self._values.get(storage_key(tensor))
        if stored is None and tensor.dim() == 0 and storage_key(tensor) in self._overflow_tests:
            return torch.tensor(self._overflow_tests[storage_key(tensor)], device="cpu")
        if stored is None or stored.dtype != tensor.dtype:
            return None
        return stored.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())

    def fold_op(self, func: Any, args: Any, kwargs: Any, out: Any) -> None:
        """Compute an operator's output from known inputs, and forget tensors overwritten by unknown values."""
        mutates = operator_schema(func).is_mutable
        if not isinstance(out, Tensor) or out.device.type != "meta":
            for tensor in tensors_in((args, kwargs)) if mutates else ():
                self._values.pop(storage_key(tensor), None)
            return
        storage = storage_key(out)
        self._overflow_tests.pop(storage, None)
        if out.dtype is torch.bool and (answer := self._answer_overflow_test(func, args)) is not None:
            self._overflow_tests[storage] = answer
        if storage in self._values and not mutates:
            return  # a view of a known tensor
        is_token_batch = out.dim() == 2 and len(out) <= 4  # such as the position ids of a million tokens
        if (out.shape[1] if is_token_batch else out.numel()) > _MAX_FOLDED_NUMEL:
            self._values.pop(storage, None)
            return
        with without_dispatch_modes():
            known = [self.known_values(tensor) for tensor in tensors_in((args, kwargs))]
            nondeterministic = torch.Tag.nondeterministic_seeded in func.tags or "empty" in operator_schema(func).name
            if nondeterministic or any(values is None for values in known):
                self._values.pop(storage, None)
                return
            cpu_kwargs = {**kwargs, "device": torch.device("cpu")} if kwargs.get("device") is not None else kwargs
            folded = func(*map_tensors(args, self._require_values), **map_tensors(cpu_kwargs, self._require_values))
            if not mutates:
                self._values[storage] = torch.empty(0, dtype=folded.dtype).set_(folded.untyped_storage())

    def _answer_overflow_test(self, func: Any, args: Any) -> bool | None:
        """Return the value of all elements of the result, if it follows from the inputs being finite."""
        name = func.__name__
        if name in ("isnan.default", "isinf.default"):
            return False
        # `isfinite(x)` arrives as `(x == x) * (x.abs() != inf)`.
        if (name == "eq.Tensor" and args[0] is args[1]) or (name == "ne.Scalar" and args[1] == torch.inf):
            return True
        answers = {self._overflow_tests.get(storage_key(tensor)) for tensor in tensors_in(args)}
        if name in ("mul.Tensor", "all.default", "any.default") and len(answers) == 1:
            return answers.pop()
        return None

    def _require_values(self, tensor: Tensor) -> Tensor:
        values = self.known_values(tensor)
        assert values is not None, "all are known"
        return values
