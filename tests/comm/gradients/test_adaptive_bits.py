"""`ddp:adaptive_bits=true`, against the exact mean of the same gradients."""

import pytest
import torch

from geartrain.comm.codecs.base import BucketSpec
from geartrain.comm.exchange.reducer import create_reducer
from geartrain.common.errors import IncompatibleComponents
from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER

SHAPES = {
    "even": (300, 70),
    "large columns": (64, 30),
    "huge columns": (64, 30),
    "embedding": (500, 8),
    "wide embedding": (40, 128),
    "empty": (0, 3),
    "unused": (5,),
    "zero": (3,),
}


def gradients(rank, step, dtype):
    draw = torch.Generator().manual_seed(100 * step + rank)
    values = {name: torch.randn(shape, generator=draw) for name, shape in SHAPES.items()}
    values["large columns"][:, :2] *= 50
    values["huge columns"][:, :2] *= 1e4
    values["embedding"][step % 3 :: 3] = 0
    values["wide embedding"][step % 3 :: 3] = 0
    values["unused"].fill_(-0.0)
    values["zero"].zero_()
    return torch.cat([tensor.flatten() for tensor in values.values()]).to(dtype)


def by_name(flat):
    parts = flat.split([torch.Size(shape).numel() for shape in SHAPES.values()])
    return {name: part.view(shape).double() for (name, shape), part in zip(SHAPES.items(), parts, strict=True)}


def reduce_rounds(weights, *, codec="int4", dtype=torch.float32, steps=20, spoil=lambda step, flat: None):
    """Return the results of all rounds, and the final bits, which must be equal on all workers."""

    def main(ctx):
        spec = BucketSpec(tuple(SHAPES.values()), dtype, ctx.device)
        reducer = create_reducer(parse(f"ddp:codec={codec},adaptive_bits=true"), ctx, [spec], background=False)
        results = []
        for step in range(steps):
            flat = gradients(ctx.rank, step, dtype)
            if ctx.rank == 1:
                spoil(step, flat)
            reducer.start(0, flat, weights[ctx.rank], ctx.membership(None).start_round())
            reducer.wait()
            results.append(flat)
        return results, reducer.shared_state_dict()["tensors"][0]["bits"].tolist()

    first, *others = SIMULATED.run(main, CLUSTER, workers=len(weights)).results
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0, equal_nan=True)
    return first[0], dict(zip([name for name in SHAPES if name != "empty"], first[1], strict=True))


@pytest.mark.parametrize(
    ("weights", "dtype"),
    [((0.25, 0.75), torch.float32), ((0, 1), torch.bfloat16), ((0.5, 0, 0.2, 0.3), torch.float64)],
)
def test_no_value_is_swamped_in_any_round(weights, dtype):
    results, bits = reduce_rounds(weights, dtype=dtype)
    assert [bits[name] for name in list(SHAPES)[:5]] == [4, 8, 16, 8, 4]
    for step, flat in enumerate(results):
        result = by_name(flat)
        mean = by_name(sum(weight * gradients(rank, step, dtype).double() for rank, weight in enumerate(weights)))
        for name in list(SHAPES)[:5]:
            small = mean[name][:, 2:]
            assert (result[name][:, 2:] - small).norm() < 0.4 * small.norm(), (step, name)
        assert not result["embedding"][step % 3 :: 3].any() and not result["wide embedding"][step % 3 :: 3].any()
        assert not result["unused"].any() and result["unused"].signbit().all()
        assert not result["zero"].any() and not result["zero"].signbit().any()


def test_eight_bits_are_the_fewest_with_int8():
    _, bits = reduce_rounds((0.5, 0.5), codec="int8", steps=4)
    assert (bits["even"], bits["huge columns"]) == (8, 16)


def test_a_tensor_widens_if_one_worker_needs_that_later():
    def enlarge_a_column(step, flat):
        if step > 20:
            flat[: 300 * 70 : 70] *= 1000

    assert reduce_rounds((0.5, 0.5), steps=33, spoil=enlarge_a_column)[1]["even"] > 4


@pytest.mark.parametrize("weights", [(0.5, 0.5), (0.2, 0.3, 0.5)])
def test_an_overflow_arrives_and_leaves_no_trace(weights):
    results, bits = reduce_rounds(weights, steps=9, spoil=lambda step, flat: step == 3 and flat[:1].fill_(torch.inf))
    assert [bool(flat[0].isfinite()) for flat in results] == [step != 3 for step in range(9)]
    assert bits["even"] == 4


@pytest.mark.parametrize(
    "options", ["", "codec=top_k,", "codec=int4,error_feedback=true,", "codec=int8,exchange=all_gather,"]
)
def test_other_parts_are_refused(options):
    with pytest.raises(IncompatibleComponents, match="adaptive_bits"):
        parse(f"ddp:{options}adaptive_bits=true")
