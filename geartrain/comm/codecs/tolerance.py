"""Finds how few bits each tensor of one worker's gradients tolerates.

Adam divides each value by its own running size. A codec's error follows the largest values of a block, so it ruins
small neighbors, such as the weights of a flag beside those of an unscaled amount. A tensor therefore tolerates a
codec only while

    |(decoded - gradient) / size|  <=  0.5 |gradient / size|          size = the running root mean square of each value

Four bits give about 0.1 if all values have similar sizes. The test reads only a sample of each tensor's blocks.
"""

from __future__ import annotations

import math
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from geartrain.comm.codecs.base import BucketSpec, Codec, CodecState
from geartrain.comm.codecs.blockwise import BlockwiseInt
from geartrain.comm.codecs.dense import Cast
from geartrain.comm.codecs.rotated import RotatedInt4

BLOCK_SIZE = 64
MAX_BITS = 16

CODECS_BY_BITS: dict[int, Codec] = {
    4: RotatedInt4(block_size=BLOCK_SIZE),
    8: BlockwiseInt(bits=8, block_size=BLOCK_SIZE),
    MAX_BITS: Cast(dtype=torch.bfloat16),
}

_MAX_ERROR = 0.5
_MIN_SIZE = 1e-8  # Adam's epsilon
_SAMPLED_BLOCKS = 256  # of each tensor
_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2  # its multiples meet no period of a tensor's rows

# Sizes are updated in each of the first rounds, and then in every fourth.
_FIRST_ROUNDS = 16
_UPDATE_INTERVAL = 4
_MIN_UPDATE_WEIGHT = 0.05
_FIRST_TESTS = (2, 4, 8)
_TEST_INTERVAL = 16


class Tolerance:
    """A view of one bucket's `CodecState.local_tensors`."""

    def __init__(self, spec: BucketSpec, state: CodecState) -> None:
        self._spec = spec
        self._state = state
        self._tensors = state.local_tensors

    def init_state(self) -> None:
        sizes = self._spec.sizes
        device = self._spec.device
        num_blocks = sum(min(math.ceil(size / BLOCK_SIZE), _SAMPLED_BLOCKS) for size in sizes)
        self._tensors["rounds"] = torch.zeros((), dtype=torch.int64, device="cpu")
        self._tensors["squares"] = torch.zeros(num_blocks, BLOCK_SIZE, dtype=torch.float32, device=device)
        self._tensors["has idle rows"] = torch.zeros(len(sizes), dtype=torch.bool, device=device)
        self._tensors["bits"] = torch.zeros(len(sizes), dtype=torch.uint8, device=device)

    @property
    def bits(self) -> Tensor:
        """The bits that each tensor needs, or zeros before the first test."""
        return self._tensors["bits"]

    def observe(self, flat: Tensor) -> None:
        """Count one round's gradients, and test the codecs on them if that is due."""
        rounds = int(self._tensors["rounds"].add_(1))
        if rounds > _FIRST_ROUNDS and rounds % _UPDATE_INTERVAL:
            return
        owners, starts, ends = (torch.from_numpy(array).to(flat.device) for array in _sampled_blocks(self._spec))
        positions = starts.unsqueeze(1) + torch.arange(BLOCK_SIZE, device=flat.device)
        is_padding = positions >= ends.unsqueeze(1)
        sample = flat[positions.clamp_(max=len(flat) - 1)].float().masked_fill_(is_padding, 0)
        squares = sample.square()
        is_finite = squares.isfinite().all()  # An overflow must not stay in the sizes.
        running = self._tensors["squares"]
        running.lerp_(torch.where(is_finite, squares, running), max(1 / rounds, _MIN_UPDATE_WEIGHT))
        if rounds in _FIRST_TESTS or rounds % _TEST_INTERVAL == 0:
            self._find_idle_rows(flat)
            weights = running.sqrt().add_(_MIN_SIZE).reciprocal_().masked_fill_(is_padding, 0)
            self.bits.copy_(torch.where(is_finite, self._test(sample, weights, owners), self.bits))

    def _find_idle_rows(self, flat: Tensor) -> None:
        """Rotation would spread a block's error to the rows in it that have no gradient, as those of an embedding."""
        shapes = [shape for shape in self._spec.shapes if math.prod(shape)]
        for index, (shape, values) in enumerate(zip(shapes, flat.split(self._spec.sizes), strict=True)):
            if len(shape) > 1 and math.prod(shape[1:]) % BLOCK_SIZE:
                is_used = values.view(shape[0], -1).ne(0).any(dim=1)
                self._tensors["has idle rows"][index].logical_or_(is_used.any() & ~is_used.all())

    def _test(self, sample: Tensor, weights: Tensor, owners: Tensor) -> Tensor:
        def energy_by_tensor(values: Tensor) -> Tensor:
            return sample.new_zeros(len(self.bits)).index_add_(0, owners, (values * weights).square_().sum(dim=1))

        spec = BucketSpec(((sample.numel(),),), sample.dtype, sample.device)
        limits = energy_by_tensor(sample).mul_(_MAX_ERROR**2)
        needed = torch.full_like(self.bits, MAX_BITS)
        decoded = torch.empty_like(sample)
        for bits in (8, 4):
            codec = CODECS_BY_BITS[bits]
            codec.decode(codec.encode(sample.view(-1), spec, self._state), spec, decoded.view(-1))
            is_tolerated = energy_by_tensor(decoded.sub_(sample)) <= limits
            if bits == 4:
                is_tolerated &= ~self._tensors["has idle rows"]
            needed.masked_fill_(is_tolerated, bits)
        return needed


def _sampled_blocks(spec: BucketSpec) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return for each sampled block the index of its tensor, its offset in the bucket, and where that tensor ends."""
    ends = np.array(list(accumulate(spec.sizes)))
    starts = []
    for size, end in zip(spec.sizes, ends, strict=True):
        num_blocks = math.ceil(size / BLOCK_SIZE)
        blocks = np.arange(min(num_blocks, _SAMPLED_BLOCKS))
        if num_blocks > _SAMPLED_BLOCKS:
            blocks = (blocks * _GOLDEN_RATIO % 1 * num_blocks).astype(np.int64)
        starts.append(end - size + BLOCK_SIZE * blocks)
    owners = np.repeat(np.arange(len(starts)), [len(each) for each in starts])
    return owners, np.concatenate(starts), ends[owners]
