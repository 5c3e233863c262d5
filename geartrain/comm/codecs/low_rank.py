"""Low-rank compression by one power iteration, as in PowerSGD.

    P   = sum_i M_i Q        an all-reduce before encoding; Q (columns x rank) is from the previous round
    P   <- orthonormal columns of P
    Q_i = M_i^T P            the payload, which can be summed
    sum_i M_i ~ P (sum_i Q_i)^T

M_i is a tensor of worker i, flattened to a matrix from its second dimension on.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from geartrain.comm.codecs.base import BucketSpec, Codec, CodecState, Payload, at_least_fp32
from geartrain.common.devices import drawing_device, upload


@dataclass(frozen=True)
class _Matrix:
    """A compressed tensor, with its positions in the bucket and among all factors P and Q."""

    rows: int
    columns: int
    rank: int
    offset: int
    p_offset: int
    q_offset: int

    def values(self, flat: Tensor) -> Tensor:
        return flat.narrow(0, self.offset, self.rows * self.columns).view(self.rows, self.columns)

    def p(self, factors: Tensor) -> Tensor:
        return factors.narrow(0, self.p_offset, self.rows * self.rank).view(self.rows, self.rank)

    def q(self, factors: Tensor) -> Tensor:
        return factors.narrow(0, self.q_offset, self.columns * self.rank).view(self.columns, self.rank)


class _Layout:
    """Sorts the tensors of a bucket into compressed matrices and the rest. A payload is all Q, then the rest."""

    def __init__(self, codec: LowRank, spec: BucketSpec) -> None:
        self.matrices: list[_Matrix] = []
        self.uncompressed: list[slice] = []
        self.p_numel = 0
        self.q_numel = 0
        offset = 0
        for shape in spec.shapes:
            numel = math.prod(shape)
            rows = shape[0] if shape else 1
            columns = math.prod(shape[1:])
            rank = min(codec.rank, rows, columns)
            if len(shape) >= 2 and numel > codec.min_ratio * rank * (rows + columns):
                self.matrices.append(_Matrix(rows, columns, rank, offset, self.p_numel, self.q_numel))
                self.p_numel += rows * rank
                self.q_numel += columns * rank
            elif numel:
                self.uncompressed.append(slice(offset, offset + numel))
            offset += numel
        self.uncompressed_sizes = [span.stop - span.start for span in self.uncompressed]

    def uncompressed_parts(self, sent: Tensor) -> list[tuple[slice, Tensor]]:
        """Return the position in the bucket and the values of each uncompressed tensor of a payload."""
        _, *parts = sent.split([self.q_numel, *self.uncompressed_sizes])
        return list(zip(self.uncompressed, parts, strict=True))


@dataclass(frozen=True, kw_only=True)
class LowRank(Codec):
    """Sends each matrix as two thin factors, and vectors as they are.

    Costs `rank * (rows + columns)` values per matrix, in two all-reduces per bucket.

    Args:
        rank: Columns of P and Q.
        warm_start: Start with the Q of the last round; otherwise with a new random one.
        min_ratio: Compress a matrix only if it has more than this many times the elements of P and Q.
    """

    aggregation = "sum"
    needs_error_feedback = True
    statistic_reduction = "sum"
    needs_summed_payload = True

    rank: int = 2
    warm_start: bool = True
    min_ratio: float = 2.0

    def init_state(self, spec: BucketSpec, state: CodecState) -> None:
        # Every worker must start from the same Q, or the sum of their P would not be the P of their sum.
        q = torch.empty(_Layout(self, spec).q_numel, dtype=spec.dtype, device=spec.device)
        state.tensors["q"] = _fill_normal(q, state.shared_rng)

    def local_statistic(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Tensor | None:
        layout = _Layout(self, spec)
        if not layout.matrices:
            return None
        q = state.tensors["q"]
        if not self.warm_start:
            _fill_normal(q, state.shared_rng)
        p = x.new_empty(layout.p_numel)
        for matrix in layout.matrices:
            torch.mm(matrix.values(x), matrix.q(q), out=matrix.p(p))
        return p

    def encode(self, x: Tensor, spec: BucketSpec, state: CodecState) -> Payload:
        layout = _Layout(self, spec)
        sent = x.new_empty(layout.q_numel + sum(layout.uncompressed_sizes))
        if layout.uncompressed:
            torch.cat([x[span] for span in layout.uncompressed], out=sent[layout.q_numel :])
        p = state.statistic
        if p is None:
            return Payload((sent,))
        for matrix in layout.matrices:
            # QR also handles rank-deficient matrices, but does not support half precision.
            matrix.p(p).copy_(torch.linalg.qr(matrix.p(p).to(at_least_fp32(p.dtype))).Q)
            torch.mm(matrix.values(x).t(), matrix.p(p), out=matrix.q(sent))
        return Payload((sent,), shared=(p,))

    def decode(self, payload: Payload, spec: BucketSpec, out: Tensor) -> None:
        layout = _Layout(self, spec)
        sent = payload.sent[0].to(out.dtype)
        for matrix in layout.matrices:
            p = matrix.p(payload.shared[0]).to(out.dtype)
            torch.mm(p, matrix.q(sent).t(), out=matrix.values(out))
        for span, part in layout.uncompressed_parts(sent):
            out[span].copy_(part)

    def add(self, payload: Payload, spec: BucketSpec, out: Tensor, alpha: float = 1.0) -> None:
        layout = _Layout(self, spec)
        sent = payload.sent[0].to(out.dtype)
        for matrix in layout.matrices:
            p = matrix.p(payload.shared[0]).to(out.dtype)
            matrix.values(out).addmm_(p, matrix.q(sent).t(), alpha=alpha)
        for span, part in layout.uncompressed_parts(sent):
            out[span].add_(part, alpha=alpha)

    def observe_sum(self, summed: Payload, spec: BucketSpec, state: CodecState) -> None:
        q = state.tensors["q"]
        # A gradient scaler skips a step that overflows. If Q kept the infinity, it would skip all later ones too.
        torch.nan_to_num(summed.sent[0][: q.numel()], nan=0.0, posinf=0.0, neginf=0.0, out=q)


def _fill_normal(tensor: Tensor, generator: torch.Generator) -> Tensor:
    device = drawing_device(generator, tensor.device)
    if device == tensor.device:
        return tensor.normal_(generator=generator)
    values = torch.empty(tensor.shape, dtype=tensor.dtype, device=device).normal_(generator=generator)
    return tensor.copy_(upload(values, tensor.device))
