"""Sparse tensors of the accelerator, such as gradients of `Embedding(sparse=True)`.

Such a tensor has a label of its own, and so have the indices and values in it. An operation gets a sparse tensor of the
CPU on the same memory; what it makes is labelled outside and inside.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from geartrain.engines.simulated.fake_cuda.backend import core, registrar
from geartrain.engines.simulated.fake_cuda.labels import Labels

KEYS = ("SparsePrivateUse1", "SparseCUDA")

_indices: Any = torch.ops.aten._indices.default._op
_values: Any = torch.ops.aten._values.default._op
_whole: Any = torch.ops.aten.is_coalesced.default._op
_PARTS = ("aten::_indices", "aten::_values", "aten::is_coalesced", "aten::_nnz", "aten::sparse_dim", "aten::dense_dim")
_index_of = core.TensorBase.get_device


class SparseKernels:
    """Runs operations that a sparse tensor takes part in.

    Args:
        labels: changes tensors' devices.
        current: the index of the current device.
    """

    def __init__(self, labels: Labels, current: Callable[[], int]) -> None:
        self._labels, self._current = labels, current

    def register(self) -> None:
        """Give them to the dispatcher, for good."""
        aten, others = registrar("aten"), registrar("_")
        names = [name for name in core._dispatch_get_all_op_names() if name.startswith("aten::")]
        own = [name for name in names if core._dispatch_has_kernel_for_dispatch_key(name, "SparseCPU")]
        for key in KEYS:
            others.fallback(key, self._run, False)
            for name in own:  # where a general way through others takes them for dense
                base, _, overload = name.removeprefix("aten::").partition(".")
                op = getattr(getattr(torch.ops.aten, base), overload or "default")
                aten.impl(name.removeprefix("aten::"), key, functools.partial(self._run, op), False)

    def _run(self, op: Any, *args: Any, **kwargs: Any) -> Any:
        if op._schema.name in _PARTS:
            return self._inside(args[0], op._op)
        schema, index = op._schema, self._index((*args, *kwargs.values()))
        changed = args[0] if schema.arguments and schema.arguments[0].is_write else None
        hosts = [self._given(one) for one in args]
        result = op._op(*hosts, **{name: self._given(one) for name, one in kwargs.items()})
        if changed is None:
            return self._made(result, index)
        if changed.is_sparse:  # its indices and values may be others now
            changed.data = self._made(hosts[0], index)
        return changed

    def _index(self, values: Any) -> int:
        found = [_index_of(one) for one in values if isinstance(one, Tensor)]
        return max(found) if found else int(self._current())

    def _inside(self, tensor: Tensor, part: Callable[[Tensor], Any]) -> Any:
        """What lies in a sparse tensor, or is known of it."""
        index = _index_of(tensor)
        self._labels.take(tensor)
        try:
            return part(tensor)
        finally:
            self._labels.put(tensor, index)

    def _given(self, value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [self._given(one) for one in value]
        if isinstance(value, torch.device):
            return torch.device("cpu")
        return self.host(value) if isinstance(value, Tensor) and _index_of(value) >= 0 else value

    def host(self, tensor: Tensor) -> Tensor:
        """The CPU tensor of the same memory."""
        if not tensor.is_sparse:
            return self._labels.host(tensor)
        indices, values = (self._labels.host(self._inside(tensor, part)) for part in (_indices, _values))
        made: Tensor = torch.sparse_coo_tensor(
            indices, values, tensor.shape, check_invariants=False, is_coalesced=self._inside(tensor, _whole)
        )
        return made

    def _made(self, result: Any, index: int) -> Any:
        if isinstance(result, list | tuple):
            return type(result)([self._made(one, index) for one in result])
        if isinstance(result, Tensor) and index >= 0 > _index_of(result):
            if result.is_sparse:
                for part in (_indices(result), _values(result)):
                    if _index_of(part) < 0:
                        self._labels.put(part, index)
            self._labels.put(result, index)
        return result
