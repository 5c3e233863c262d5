"""Tests the rotated four-bit codec."""

import pytest
import torch

from geartrain.comm.codecs import blockwise_cpu, rotated
from geartrain.comm.codecs.base import BucketSpec, CodecState
from geartrain.comm.codecs.rotated import RotatedInt4
from geartrain.comm.exchange.parts import CODECS, UNROTATED_INT4
from geartrain.comm.exchange.reducer import create_reducer
from geartrain.common.errors import IncompatibleComponents
from geartrain.strategies import parse
from tests.comm.codecs.test_blockwise import normal, round_trip
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER

CODEC = CODECS["int4"]


@pytest.mark.parametrize("power", [1, 3, 7])
@pytest.mark.parametrize("magnitude", [1e-12, 1.0, 1e9])
def test_it_keeps_the_length_of_each_block_and_has_the_error_of_normal_values(power, magnitude):
    x = magnitude * normal(2**14) ** power
    _, decoded = round_trip(CODEC, x)
    blocks, decoded = x.double().view(-1, 64), decoded.double().view(-1, 64)
    along = (blocks * decoded).sum(1) / blocks.square().sum(1)
    assert (along - 1).abs().max() < 2**-7  # the scale is a bfloat16
    errors = (decoded - blocks).square().sum(1) / blocks.square().sum(1)
    assert errors.mean() < 1.1 * 0.01154  # Max, 1960


def test_small_values_beside_a_large_one_are_right_on_average():
    x = 0.02 * normal(64 * 2000).view(-1, 64) + 0.02
    x[:, 5] = 1 + normal(2000) / 10
    small = torch.arange(64) != 5
    _, decoded = round_trip(CODEC, x.flatten())
    _, plain = round_trip(UNROTATED_INT4, x.flatten())
    assert decoded.view(-1, 64)[:, small].mean() == pytest.approx(0.02, rel=0.1)
    assert plain.view(-1, 64)[:, small].mean() < 0.01


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_all_kernels_decode_to_the_same_bits_even_under_autocast(dtype, monkeypatch):
    x = normal(1001).to(dtype)
    spec = BucketSpec(((3,), (128,), (870,)), dtype, x.device)
    monkeypatch.setattr(blockwise_cpu, "CHUNK_NUMEL", 100)
    payload = CODEC.encode(x, spec, CodecState(torch.Generator(), torch.Generator()))
    chunked, general = torch.empty_like(x), torch.empty_like(x)
    with torch.autocast("cpu"):
        CODEC.decode(payload, spec, chunked)
    monkeypatch.setattr(blockwise_cpu, "supports", lambda tensor: False)
    CODEC.decode(payload, spec, general)
    assert torch.equal(chunked, general)
    monkeypatch.setattr(rotated, "_is_real", lambda tensor: False)
    CODEC.decode(payload, spec, chunked)
    assert torch.equal(chunked, general)
    assert (general - x).norm() < 0.12 * x.norm()


@pytest.mark.parametrize("exchange", ["all_to_all", "all_gather"])
def test_a_tensor_gets_none_of_the_error_of_its_neighbors(exchange):
    sizes = [70, 5, 3, 64, 1]
    values = [1e3 * normal(70), torch.zeros(5), 1e-3 * normal(3), normal(64), torch.zeros(1)]

    def main(ctx):
        spec = BucketSpec(tuple((size,) for size in sizes), torch.float32, ctx.device)
        reducer = create_reducer(parse(f"ddp:codec=int4,exchange={exchange}"), ctx, [spec], background=False)
        flat = torch.cat(values)
        reducer.start(0, flat, 1 / 3, ctx.membership(None).start_round())
        reducer.wait()
        return flat, reducer.residuals()

    for flat, residuals in SIMULATED.run(main, CLUSTER, workers=3).results:
        assert not residuals
        for result, expected in zip(flat.split(sizes), values, strict=True):
            assert (result - expected).norm() <= 0.2 * expected.norm()
        assert not flat[-1].signbit(), "that would mark an unused parameter"


def test_two_workers_round_only_once():
    def main(ctx):
        spec = BucketSpec(((640,),), torch.float32, ctx.device)
        reducer = create_reducer(parse("ddp:codec=int4"), ctx, [spec], background=False)
        flat = normal(640) ** (1 + ctx.rank)
        reducer.start(0, flat, 0.5, ctx.membership(None).start_round())
        reducer.wait()
        return flat

    expected = sum(round_trip(CODEC, normal(640) ** power / 2)[1] for power in (1, 2))
    for flat in SIMULATED.run(main, CLUSTER, workers=2).results:
        torch.testing.assert_close(flat, expected)


def test_only_gradients_without_a_residual_are_rotated():
    assert isinstance(parse("ddp:codec=int4").exchange_parts.codec, RotatedInt4)
    assert parse("ddp:codec=int4,error_feedback=true").exchange_parts.codec == UNROTATED_INT4
    assert parse("local_sgd:codec=int4").exchange_options.exchange_parts.codec == UNROTATED_INT4


@pytest.mark.parametrize("size", [1, 48, 2048])
def test_a_block_size_without_a_rotation_is_refused(size):
    with pytest.raises(IncompatibleComponents, match="power of two"):
        parse(f"ddp:codec=int4,block_size={size}")
