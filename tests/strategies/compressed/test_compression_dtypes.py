"""Tests of compression with half precision, mixed dtypes and parameters that some workers skip."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn

from geartrain.comm.codecs.base import BucketSpec, CodecState, pack_bytes, unpack_bytes
from geartrain.comm.codecs.qsgd import QSGDCodec
from geartrain.comm.codecs.terngrad import SharedTernGradCodec, TernGradCodec
from geartrain.comm.codecs.top_k import TopKCodec
from geartrain.comm.exchange.all_reduce import AllReduce
from geartrain.comm.exchange.gtop_k import GTopKTree
from geartrain.comm.exchange.parts import CODECS
from geartrain.common.errors import NonFiniteLossError
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import CLUSTER, resume, train
from tests.conformance.tasks import CurveFitTask, InfiniteLossTask
from tests.papers.comm_survey.test_comm_survey import encoded, random_values, run_exchange
from tests.tiers import matrix_case

HALF_DTYPES = [torch.bfloat16, torch.float16]
STRATEGIES = [
    "top_k:density=0.3",
    "top_k:density=0.3,bucket_size=1B,error_feedback=false",
    "gtop_k:density=0.3",
    "gtop_k:density=0.3,bucket_size=64B,overlap=false",
    "powersgd:rank=1,min_ratio=0.0",
    "powersgd:rank=2,min_ratio=0.0,bucket_size=1B,warm_start=false,error_feedback=false",
    "qsgd",
    "terngrad",
    "terngrad:codec=terngrad",
    "sign_sgd",
    "sign_sgd:codec=sign",
    "mg_wfbp",
    "ddp:codec=int8,error_feedback=true",
    "ddp:codec=int4,block_size=4,aggregator=median",
    "ddp:codec=fp16,error_feedback=true",
    "ddp:codec=bf16,error_feedback=true",
    "ddp:codec=random_k,density=0.3",
]


class MixedDtypeModel(nn.Module):
    """Model with parameters of three dtypes, and one parameter whose use depends on the input."""

    def __init__(self) -> None:
        super().__init__()
        self.high_precision = nn.Parameter(torch.full((3, 4), 0.5, dtype=torch.float64))
        self.some = nn.Parameter(torch.full((5, 3), 0.25))
        self.low_precision = nn.Parameter(torch.full((3, 3), 0.5, dtype=torch.bfloat16))
        self.empty = nn.Parameter(torch.empty(0))
        self.last = nn.Parameter(torch.full((3, 7), 0.5))

    def forward(self, inputs):
        total = (
            self.high_precision.square().sum().float()
            + self.low_precision.float().square().sum()
            + self.last.square().sum()
        )
        total = total + self.empty.sum()
        return inputs.mean() * total + (16 * self.some.square().sum() if inputs.mean() > 0.5 else 0)


@dataclass(frozen=True)
class MixedDtypeTask(Task):
    name = "uneven"
    source = "made for tests"

    def build_model(self, seed):
        return MixedDtypeModel()

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.01)

    def batch_loss(self, model, batch):
        return model(batch.inputs)

    def batches(self, rank, num_workers, batch, seed):
        inputs = torch.tensor([0.25, 1.0]).repeat(2 * num_workers)
        return ShardedBatches(
            DataSource.from_tensors(inputs, inputs), rank=rank, num_workers=num_workers, batch=batch, seed=seed
        )


@pytest.mark.extended
# CI runs every strategy on two and three workers, and a sparse and a blockwise codec on more.
@pytest.mark.parametrize(
    ("text", "workers"),
    [
        matrix_case(text, workers, in_ci=workers <= 3 or text.startswith(("gtop_k", "ddp:codec=int8")))
        for text in STRATEGIES
        for workers in (2, 3, 5, 16)
    ],
)
def test_workers_agree_with_mixed_dtypes_and_unused_parameter(text, workers):
    results = train(SIMULATED, parse(text), MixedDtypeTask(), workers, steps=3, batch=workers)
    first = results[0]["weights"]
    for result in results[1:]:
        assert all(torch.equal(a, b) for a, b in zip(first, result["weights"], strict=True))
    assert all(tensor.isfinite().all() for tensor in first)
    assert not torch.equal(first[1], MixedDtypeModel().some)


@pytest.mark.extended
@pytest.mark.parametrize("text", STRATEGIES)
def test_mixed_dtype_run_resumes_exactly(text):
    whole, saved = (train(SIMULATED, parse(text), MixedDtypeTask(), 3, steps=steps) for steps in (4, 2))
    rest = resume(SIMULATED, parse(text), MixedDtypeTask(), 3, steps=2, saved=saved)
    for actual, other in zip(rest, whole, strict=True):
        assert all(torch.equal(a, b) for a, b in zip(actual["weights"], other["weights"], strict=True))


@dataclass(frozen=True)
class LastIsMatrix(InfiniteLossTask):
    """Task whose non-finite flag is the first element of a matrix."""

    name = "last_is_matrix"

    def build_model(self, seed):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 2, bias=False))


@pytest.mark.extended
@pytest.mark.parametrize("workers", [2, 5])
@pytest.mark.parametrize("text", STRATEGIES)
def test_nonfinite_flag_in_matrix_stops_all_workers(text, workers):
    ends = {}

    def main(ctx):
        try:
            ends[ctx.rank] = training(ctx).nonfinite_step
        except NonFiniteLossError as error:
            ends[ctx.rank] = error.step

    training = Trainer(strategy=parse(text), task=LastIsMatrix(rank=1, step=2), steps=5, batch=2 * workers)
    SIMULATED.run(main, CLUSTER, workers=workers)
    assert ends == dict.fromkeys(range(workers), 2)


# Half precision


@pytest.mark.parametrize("dtype", [*HALF_DTYPES, torch.float64])
@pytest.mark.parametrize("density", [0.05, 0.055])
def test_gtop_k_sends_an_even_or_odd_number_of_pairs_of_any_type(dtype, density):
    gradients = [(8 * random_values(seed, 200)).round().to(dtype) for seed in range(3)]
    results = run_exchange(GTopKTree(), TopKCodec(density=density), gradients, error_feedback=True)
    total = results[0][0][0]
    assert all(torch.equal(totals[0], total) for totals, _ in results)
    missing = sum(gradients) - total - sum(residual for _, residual in results)
    assert total.count_nonzero() > 0 and not missing[total == 0].any()


@pytest.mark.parametrize("dtype", HALF_DTYPES)
@pytest.mark.parametrize("codec", ["fp16", "bf16"])
def test_cast_codec_preserves_half_precision_gradients(dtype, codec):
    gradients = [(8 * random_values(seed, 200)).round().to(dtype) for seed in range(2)]
    results = run_exchange(AllReduce(), CODECS[codec], gradients, error_feedback=True)
    for totals, residual in results:
        assert torch.equal(totals[0], sum(gradients)) and not residual.any()


@pytest.mark.parametrize("dtype", HALF_DTYPES)
@pytest.mark.parametrize("codec", [QSGDCodec(levels=127), TernGradCodec(), SharedTernGradCodec()], ids=str)
def test_stochastic_codecs_are_unbiased_in_half_precision(codec, dtype):
    """With very different magnitudes, small values must not be rounded up too often."""
    flat = BucketSpec(((1000,),), dtype, torch.device("cpu"))
    count = 400
    x = (random_values(4, 1000).sign() * torch.logspace(-3, 0, 1000)).to(dtype)
    draws = CodecState(torch.Generator().manual_seed(1), torch.Generator())
    mean = torch.zeros(1000)
    out = x.clone()
    for _ in range(count):
        codec.decode(encoded(codec, x, draws, flat), flat, out)
        mean += out.float() / count
    small = x.abs() < 0.03
    assert (mean[small] * x[small].sign()).sum() == pytest.approx(x[small].abs().float().sum().item(), rel=0.1)


@pytest.mark.parametrize("scale", [0.0, 1e-6])
@pytest.mark.parametrize("dtype", [*HALF_DTYPES, torch.float32])
def test_qsgd_keeps_tiny_values_small(dtype, scale):
    flat = BucketSpec(((600,),), dtype, torch.device("cpu"))
    x = (scale * random_values(4, 600)).to(dtype)
    out = torch.ones_like(x)
    QSGDCodec().decode(encoded(QSGDCodec(), x, flat=flat), flat, out)
    assert out.float().norm() <= 4 * x.float().norm()


def test_unpacked_tensors_are_views_of_packed_buffer():
    parts = (torch.tensor([1.5, -2.0, 3.0], dtype=torch.bfloat16), torch.tensor([3, 4, 5], dtype=torch.int32))
    row = pack_bytes(parts)
    views = unpack_bytes(row, parts)
    assert all(torch.equal(a, b) for a, b in zip(views, parts, strict=True))
    row.zero_()
    assert not any(view.any() for view in views)


@pytest.mark.extended
@pytest.mark.parametrize("dtype", HALF_DTYPES)
@pytest.mark.parametrize("text", STRATEGIES)
def test_half_precision_model_learns(text, dtype):
    rate = 0.001 if "codec=sign" in text else 0.05
    results = train(SIMULATED, parse(text), CurveFitTask(dtype, rate, linear=True), 2, steps=20, batch=12)
    assert torch.tensor(results[0]["losses"][-4:]).mean() < 0.9 * torch.tensor(results[0]["losses"][:4]).mean()
    assert all(torch.equal(a, b) for a, b in zip(results[0]["weights"], results[1]["weights"], strict=True))


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize("text", ["gtop_k:density=0.3", "powersgd:rank=1,min_ratio=0.0", "terngrad"])
def test_half_precision_real_run_matches_simulation(text):
    real, simulated = (
        train(engine, parse(text), CurveFitTask(torch.bfloat16, 0.01, linear=True), 2, steps=3, batch=12)
        for engine in (real_engine(), SIMULATED)
    )
    assert all(torch.equal(a, b) for a, b in zip(real[0]["weights"], real[1]["weights"], strict=True))
    for actual, other in zip(real[0]["weights"], simulated[0]["weights"], strict=True):
        torch.testing.assert_close(actual, other, rtol=0.02, atol=0.02)
