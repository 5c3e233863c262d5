"""Fitting of kernel shapes, FLOPs and bytes as linear functions of the batch size, from two traces."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby

from geartrain.common.op_cost import EmbeddingLookup, OpCost
from geartrain.simulator.workload.spec import BatchDependentDim, Kernel, LinearInBatchSize

_EMBEDDING_ARG_POSITIONS = {"aten.embedding.default": (0, 1), "aten._embedding_bag.default": (0, 1)}
"""Argument positions of the table and the indices for each embedding operator."""


class KernelCostFitter:
    """Fits each kernel's shapes, FLOPs and bytes as linear functions of the batch size, from two traces.

    Equal kernels and kernel lists are interned, so that a model's repeated blocks share cached results.

    Args:
        batches: The two batch sizes.
    """

    def __init__(self, batches: tuple[int, int]) -> None:
        self._small, self._large = batches
        self._kernels: dict[tuple[int, int], Kernel | None] = {}
        self._lists: dict[tuple[Kernel, ...], tuple[Kernel, ...]] = {}

    def fit_linear_in_batch_size(self, small: float, large: float) -> LinearInBatchSize:
        """Fit `fixed + batch_size * per_sample` to a cost traced at two batch sizes, keeping both terms >= 0."""
        slope = max((large - small) / (self._large - self._small), 0.0)
        return max(small - self._small * slope, 0.0), slope

    def fit_kernels(self, small: Sequence[OpCost], large: Sequence[OpCost]) -> tuple[Kernel, ...]:
        """Fit kernel costs to operators traced at two batch sizes. Return () if the traces do not correspond."""
        candidates = [self._fit_kernel_cached(*pair) for pair in zip(small, large, strict=False)]
        kernels = [kernel for kernel in candidates if kernel is not None]
        if len(small) != len(large) or len(kernels) != len(candidates):
            return ()
        runs = ((kernel, sum(1 for _ in run)) for kernel, run in groupby(kernels))
        merged = tuple(_with_launch_count(kernel, count) for kernel, count in runs)
        return self._lists.setdefault(merged, merged)

    def _fit_kernel_cached(self, small: OpCost, large: OpCost) -> Kernel | None:
        # Keying by id is safe: the cost cache interns its results, and the caller keeps them alive.
        key = (id(small), id(large))
        if key not in self._kernels:
            self._kernels[key] = self._fit_kernel(small, large)
        return self._kernels[key]

    def _fit_kernel(self, small: OpCost, large: OpCost) -> Kernel | None:
        op, shapes, dtypes = small.key
        same = large.key[0] == op and large.key[2] == dtypes and len(large.key[1]) == len(shapes)
        if not same or any(len(a) != len(b) for a, b in zip(shapes, large.key[1], strict=True)):
            return None
        extents = tuple(
            tuple(self._fit_dim_size(a, b) for a, b in zip(*pair, strict=True))
            for pair in zip(shapes, large.key[1], strict=True)
        )
        return Kernel(
            op=op,
            shapes=extents,
            dtypes=dtypes,
            flop=self.fit_linear_in_batch_size(small.flop, large.flop),
            nbytes=self.fit_linear_in_batch_size(small.nbytes, large.nbytes),
            dtype=small.dtype,
            lookup=self._describe_embedding_lookup(op, extents),
            causal=small.causal,
        )

    def _fit_dim_size(self, small: int, large: int) -> BatchDependentDim:
        per_sample = round((large - small) / (self._large - self._small))
        return small - self._small * per_sample, per_sample

    def _describe_embedding_lookup(
        self, op: str, extents: Sequence[Sequence[BatchDependentDim]]
    ) -> EmbeddingLookup | None:
        if op not in _EMBEDDING_ARG_POSITIONS:
            return None
        table, indices = (extents[position] for position in _EMBEDDING_ARG_POSITIONS[op])
        num_indices = 1
        for fixed, per_sample in indices:
            num_indices *= fixed + self._small * per_sample
        return EmbeddingLookup(rows=table[0][0], width=table[1][0], per_sample=num_indices / self._small)


def _with_launch_count(kernel: Kernel, count: int) -> Kernel:
    return kernel if count == 1 else replace(kernel, count=count)
