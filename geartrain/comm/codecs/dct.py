"""Top-k sparsification in the frequency domain: a discrete cosine transform (DCT) of each chunk of a tensor."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from geartrain.common.compute_accounting import untimed


@untimed()  # computed once, on the host
def _dct_matrix(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return the orthonormal DCT-II matrix, which has one row per frequency. Its transpose is its inverse."""
    index = torch.arange(size, dtype=torch.float64, device="cpu")
    matrix = torch.cos(torch.outer(index, index + 0.5) * (math.pi / size)) * math.sqrt(2 / size)
    matrix[0] /= math.sqrt(2)
    return matrix.to(dtype).to(device)


def _largest_divisor(size: int, limit: int) -> int:
    return next(divisor for divisor in range(min(size, limit), 0, -1) if size % divisor == 0)


class ChunkedDCT:
    """Transforms tensors of one shape, chunk by chunk.

    A tensor is viewed as a matrix with its first dimension as rows; a vector is a single row. Each side of a chunk is
    the largest divisor of the matrix's side that is at most `chunk_size`.

    Attributes:
        num_chunks, chunk_numel: The shape of the coefficients.
    """

    def __init__(self, shape: Sequence[int], chunk_size: int, dtype: torch.dtype, device: torch.device) -> None:
        rows = shape[0] if len(shape) > 1 else 1
        columns = math.prod(shape) // rows
        height = _largest_divisor(rows, chunk_size)
        width = _largest_divisor(columns, chunk_size)
        self._shape = tuple(shape)
        self._grid = (rows // height, columns // width)
        self._left = _dct_matrix(height, dtype, device)
        self._right = _dct_matrix(width, dtype, device)
        self.num_chunks = math.prod(self._grid)
        self.chunk_numel = height * width

    def transform(self, tensor: Tensor) -> Tensor:
        """Return the coefficients of `tensor`, with shape `(num_chunks, chunk_numel)`."""
        chunks = tensor.reshape(self._grid[0], len(self._left), self._grid[1], len(self._right)).transpose(1, 2)
        return (self._left @ chunks @ self._right.T).reshape(self.num_chunks, self.chunk_numel)

    def invert(self, coefficients: Tensor) -> Tensor:
        """Return the tensor that has these coefficients."""
        chunks = coefficients.view(*self._grid, len(self._left), len(self._right))
        return (self._left.T @ chunks @ self._right).transpose(1, 2).reshape(self._shape)


class DCTTopK:
    """Selects the `k` largest coefficients of each chunk of several tensors, and averages such selections.

    A selection is `(values, indices)`, two 1-D tensors that cover all tensors. An index counts within its chunk, so
    that it fits into two bytes.

    Args:
        shapes: Shapes of the tensors, none of them empty.
    """

    def __init__(
        self, shapes: Sequence[tuple[int, ...]], k: int, chunk_size: int, dtype: torch.dtype, device: torch.device
    ) -> None:
        by_shape = {shape: ChunkedDCT(shape, chunk_size, dtype, device) for shape in set(shapes)}
        self._transforms = [by_shape[shape] for shape in shapes]
        self._numels = [math.prod(shape) for shape in shapes]
        self._k = k
        self._index_dtype = torch.int16 if chunk_size**2 <= 2**15 else torch.int32
        self._dtype = dtype
        # For each selected value, where its chunk begins among the coefficients of all tensors.
        starts = []
        offset = 0
        for dct, numel in zip(self._transforms, self._numels, strict=True):
            chunk_starts = torch.arange(offset, offset + numel, dct.chunk_numel, device=device)
            starts.append(chunk_starts.repeat_interleave(min(k, dct.chunk_numel)))
            offset += numel
        self._chunk_starts = torch.cat(starts)

    def extract(self, tensors: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Return the selection of `tensors`, and subtract it from them in place."""
        all_values = []
        all_indices = []
        for dct, tensor in zip(self._transforms, tensors, strict=True):
            coefficients = dct.transform(tensor)
            indices = coefficients.abs().topk(min(self._k, dct.chunk_numel), sorted=False).indices
            values = coefficients.gather(1, indices)
            tensor.sub_(dct.invert(coefficients.zero_().scatter_(1, indices, values)))
            all_values.append(values.flatten())
            all_indices.append(indices.flatten())
        return torch.cat(all_values), torch.cat(all_indices).to(self._index_dtype)

    def new_totals(self) -> Tensor:
        """Return zeros of shape `(2, elements of all tensors)`: the sum and the count of each coefficient."""
        return torch.zeros(2, sum(self._numels), dtype=self._dtype, device=self._chunk_starts.device)

    def add(self, totals: Tensor, values: Tensor, indices: Tensor) -> None:
        """Add one selection to `totals`. Its positions are distinct, so the result is deterministic on a GPU too."""
        positions = self._chunk_starts + indices
        totals[0].index_add_(0, positions, values)
        totals[1].index_add_(0, positions, torch.ones_like(values))

    def mean_coefficients(self, totals: Tensor) -> list[tuple[ChunkedDCT, Tensor]]:
        """Return each tensor's transform with its coefficients, each averaged over the selections that have it."""
        means = totals[0].div_(totals[1].clamp_(min=1))
        return list(zip(self._transforms, means.split(self._numels), strict=True))
