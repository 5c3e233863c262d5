"""Tests the block-wise codecs: their CPU kernels against the general code, and the error of two bits."""

import math
from dataclasses import replace

import pytest
import torch

from geartrain.comm.codecs import blockwise_cpu
from geartrain.comm.codecs.base import BucketSpec, CodecState
from geartrain.comm.exchange.parts import CODECS, UNROTATED_INT4


def round_trip(codec, x):
    spec = BucketSpec((tuple(x.shape),), x.dtype, x.device)
    payload = codec.encode(x, spec, CodecState(torch.Generator(), torch.Generator()))
    decoded = torch.empty_like(x)
    codec.decode(payload, spec, decoded)
    return payload.sent, decoded


def normal(numel):
    return torch.randn(numel, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("codec", [CODECS["int8"], UNROTATED_INT4, CODECS["int2"]], ids=["int8", "int4", "int2"])
@pytest.mark.parametrize("block_size", [1, 3, 128])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_cpu_kernels_equal_the_general_code(codec, block_size, dtype, monkeypatch):
    codec = replace(codec, block_size=block_size)
    ties = [torch.arange(127, -127, -0.5), torch.arange(7, -7, -0.5)]
    inputs = [x.to(dtype) for x in (normal(1), normal(1001), 1e-40 * normal(9), torch.zeros(5), *ties)]
    monkeypatch.setattr(blockwise_cpu, "CHUNK_NUMEL", 100)
    results = [round_trip(codec, x) for x in inputs]
    monkeypatch.setattr(blockwise_cpu, "supports", lambda tensor: False)
    torch.testing.assert_close(results, [round_trip(codec, x) for x in inputs], rtol=0, atol=0)


@pytest.mark.parametrize("codec", [CODECS["int8"], CODECS["int4"], UNROTATED_INT4, CODECS["int2"]], ids=str)
@pytest.mark.parametrize("value", [math.nan, -math.nan, math.inf, -math.inf])
def test_a_nonfinite_value_spoils_only_its_block(codec, value):
    x = normal(512)
    x[0] = value
    _, decoded = round_trip(codec, x)
    assert not decoded[0].isfinite()
    assert decoded[256:].isfinite().all()


def test_int2_has_the_error_of_the_best_uniform_quantizer():
    x = normal(2**15)
    _, decoded = round_trip(CODECS["int2"], x)
    assert (decoded - x).square().mean() == pytest.approx(0.1188, rel=0.05)  # Max, 1960


@pytest.mark.parametrize("nonzeros", [1, 2, 16, 128])
def test_the_error_of_int2_is_smaller_than_the_values(nonzeros):
    x = torch.zeros(256)
    x[:nonzeros] = normal(nonzeros) ** 3
    _, decoded = round_trip(CODECS["int2"], x)
    assert (decoded - x).norm() < 0.98 * x.norm()
    assert not decoded[128:].any()
