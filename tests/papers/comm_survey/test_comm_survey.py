"""Tests of the compression and tensor fusion techniques in the communication survey."""

import copy
import itertools
import math
from contextlib import nullcontext

import pytest
import torch

import geartrain
from geartrain.comm.codecs import bit_packing
from geartrain.comm.codecs.base import BucketSpec, CodecState, Payload, unpack_bytes
from geartrain.comm.codecs.dense import Cast
from geartrain.comm.codecs.error_feedback import ErrorFeedback
from geartrain.comm.codecs.qsgd import QSGDCodec
from geartrain.comm.codecs.random_k import RandomK
from geartrain.comm.codecs.sign import ScaledSign, Sign
from geartrain.comm.codecs.terngrad import SharedTernGradCodec, TernGradCodec
from geartrain.comm.codecs.top_k import TopKCodec
from geartrain.comm.exchange.all_gather import AllGather
from geartrain.comm.exchange.all_reduce import AllReduce
from geartrain.comm.exchange.gtop_k import GTopKTree
from geartrain.comm.exchange.parts import CODECS, ExchangeParts
from geartrain.comm.exchange.reducer import Reducer
from geartrain.common.errors import IncompatibleComponents, StrategyError
from geartrain.core.trace.step_times import mean_step_statistics
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.papers.comm_survey.mg_wfbp.tensor_fusion import fuse_tensors
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.prediction.simulated import simulate
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.strategies.compressed.powersgd import PowerSGD
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER, run, train
from tests.conformance.tasks import CurveFitTask, DigitsWithLR, IntegerGradTask
from tests.strategies.quadratic import Quadratic, history, target

CPU = torch.device("cpu")
SIZES = (700, 41, 259)
FLAT = BucketSpec(tuple((size,) for size in SIZES), torch.float32, CPU)
FEEDBACK = [
    TopKCodec(density=0.03),
    RandomK(density=0.2, unbiased=False),
    Cast(dtype=torch.float16),
    Cast(dtype=torch.bfloat16),
]


def streams(seed=0):
    return CodecState(torch.Generator().manual_seed(seed), torch.Generator().manual_seed(99))


def random_values(seed=1, numel=FLAT.numel):
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


def decoded(codec, payload, flat=FLAT):
    out = torch.full((flat.numel,), 7.0)
    codec.decode(payload, flat, out)
    return out


def encoded(codec, x, state=None, flat=FLAT):
    state = state or streams()
    codec.init_state(flat, state)
    state.statistic = codec.local_statistic(x, flat, state)
    return codec.encode(x, flat, state)


def run_exchange(exchange, codec, gradients, steps=1, overlap=True, error_feedback=False):
    """Sum the same gradients for some steps. Return each worker's results and its residual, if it has one."""
    spec = BucketSpec((tuple(gradients[0].shape),), gradients[0].dtype, CPU)
    parts = ExchangeParts(codec=codec, exchange=exchange, error_feedback=error_feedback)

    def main(ctx):
        reducer = Reducer(parts, ctx, [spec], background=False, overlap=overlap)
        members = ctx.membership(None).start_round()
        totals = []
        for _ in range(steps):
            out = gradients[ctx.rank].clone()
            reducer.start(0, out.view(-1), 1.0, members)
            reducer.wait()
            totals.append(out)
        reducer.close()
        return totals, reducer.residuals()[0] if error_feedback else None

    return SIMULATED.run(main, CLUSTER, workers=len(gradients)).results


# 3: merging


def layers(seed, count=12):
    """Return random ready times and byte sizes for `count` layers."""
    draws = torch.Generator().manual_seed(seed)
    ready = torch.rand(count, generator=draws).cumsum(0).tolist()
    return ready, torch.randint(1, 100, (count,), generator=draws).tolist()


def fused_all_reduce_finish_time(groups, ready, nbytes, alpha, beta):
    end = 0.0
    for group in groups:
        end = max(end, ready[group[-1]]) + alpha + beta * sum(nbytes[j] for j in group)
    return end


@pytest.mark.parametrize("seed", range(40))
def test_merged_groups_end_no_later_than_wfbp_and_bulk(seed):
    ready, nbytes = layers(seed)
    for alpha, beta in itertools.product((0.0, 0.05, 0.5, 3.0), (0.0, 0.002, 0.02)):
        groups = fuse_tensors(ready, nbytes, alpha, beta)
        assert [k for group in groups for k in group] == list(range(len(ready)))
        alone = [[k] for k in range(len(ready))]
        together = [list(range(len(ready)))]
        ends = [fused_all_reduce_finish_time(each, ready, nbytes, alpha, beta) for each in (groups, alone, together)]
        assert ends[0] <= min(ends[1:]) * (1 + 1e-12)


def test_zero_latency_merges_only_while_link_is_busy():
    ready = [0.0, 1.0, 1.2, 3.5, 9.0]
    nbytes = [10, 10, 10, 10, 10]
    assert fuse_tensors(ready, nbytes, 0.0, 0.15) == [[0], [1, 2], [3], [4]]
    assert fuse_tensors(ready, nbytes, 0.0, 0.01) == [[0], [1], [2], [3], [4]]
    assert fuse_tensors(ready, nbytes, 1e9, 0.15) == [[0, 1, 2, 3, 4]]


@pytest.mark.extended
@pytest.mark.parametrize("name", ["ethernet-10g", "ethernet-1g"])
def test_mg_wfbp_groups_match_cost_model(name):
    task = Digits()
    steps = 4
    training = Trainer(strategy=parse("mg_wfbp"), task=task, steps=steps, batch=64, evaluate=False)
    record = SimulatedEngine(DEFAULT_COMPUTE).run(training, load_cluster(name), workers=4)
    last = record.logs[0].steps[-1]
    sizes = [op.size for op in record.logs[0].ops if last.begin <= op.posted < last.end]
    assert sum(sizes) == task_workload(task).gradient_bytes
    assert 1 <= len(sizes) < len(task_workload(task).parameters)
    cost = CostModel.of(parse("mg_wfbp")).step_cost(task_workload(task), Placement(load_cluster(name), 4), 64)
    (note,) = cost.notes
    assert [int(word) for word in note.split() if word.isdigit()] == [len(sizes)]


@pytest.mark.extended
def test_mg_wfbp_is_timed_after_it_has_profiled():
    spec = geartrain.Run(task="digits", cluster="ethernet-1g", workers=4, strategy="mg_wfbp").to_spec()
    assert simulate(spec, steps=2).step_time == pytest.approx(simulate(spec, steps=5).step_time)


# 5: error feedback forgets nothing


@pytest.mark.parametrize("codec", FEEDBACK, ids=str)
def test_error_feedback_conserves_gradient_plus_residual(codec):
    feedback = ErrorFeedback(FLAT)
    draws = streams()
    for step in range(3):
        x = random_values(step)
        before = feedback.residual.clone()
        payload = codec.encode(feedback.add(x), FLAT, draws)
        feedback.subtract(codec, payload)
        assert torch.equal(decoded(codec, payload) + feedback.residual, x + before)
        assert feedback.residual.any()


def test_top_k_takes_the_largest_and_momentum_correction_clears_them():
    codec = TopKCodec(density=0.01)
    feedback = ErrorFeedback(FLAT, momentum=0.5)
    x = random_values()
    payload = encoded(codec, feedback.add(x))
    feedback.subtract(codec, payload)
    places = payload.sent[1].long()
    assert len(places) == 10 and set(places.tolist()) == set(x.abs().topk(10).indices.tolist())
    assert not feedback.tensors["velocity"][places].any() and not feedback.residual[places].any()
    rest = torch.ones(FLAT.numel, dtype=torch.bool).index_fill(0, places, False)
    feedback.subtract(codec, encoded(codec, feedback.add(torch.zeros_like(x))))
    kept = rest & (feedback.residual != 0)
    assert torch.allclose(feedback.residual[kept], 1.5 * x[kept])


@pytest.mark.parametrize("workers", [2, 3, 4, 7])
@pytest.mark.parametrize("overlap", [True, False])
def test_gtop_k_loses_values_only_at_selected_indices(workers, overlap):
    """Integer gradients make the sums exact."""
    gradients = [(8 * random_values(seed, 200)).round() for seed in range(workers)]
    results = run_exchange(GTopKTree(), TopKCodec(density=0.05), gradients, overlap=overlap, error_feedback=True)
    total = results[0][0][0]
    assert all(torch.equal(each[0][0], total) for each in results)
    assert 0 < total.count_nonzero() <= 10
    missing = sum(gradients) - total - sum(residual for _, residual in results)
    assert not missing[total == 0].any()
    if workers == 2:  # the root is the only node of the tree
        assert not missing.any()


def test_gtop_k_of_the_same_gradients_is_their_top_k():
    x = random_values(3, 200)
    total = run_exchange(GTopKTree(), TopKCodec(density=0.05), [x] * 4)[0][0][0]
    places = x.abs().topk(10).indices
    assert torch.equal(total, torch.zeros_like(x).index_copy(0, places, 4 * x[places]))


# 6: all ranks agree


@pytest.mark.parametrize(
    "text",
    [
        "top_k:density=0.2",
        "gtop_k:density=0.2,bucket_size=64B",
        "powersgd:rank=1,min_ratio=0.0",
        "qsgd",
        "terngrad",
        "terngrad:codec=terngrad",
        "sign_sgd",
        "sign_sgd:codec=sign",
        "ddp:codec=random_k,density=0.3",
        "ddp:codec=bf16,error_feedback=true",
    ],
)
def test_all_workers_have_the_same_weights_and_they_changed(text):
    weights = [result["weights"] for result in train(SIMULATED, parse(text), CurveFitTask(), 3)]
    first = CurveFitTask().build_model(0).parameters()
    assert all(torch.equal(a, b) for other in weights[1:] for a, b in zip(weights[0], other, strict=True))
    assert any(not torch.equal(a, b) for a, b in zip(weights[0], first, strict=True))


@pytest.mark.parametrize("dtype", ["fp16", "bf16"])
@pytest.mark.parametrize("exchange", ["native", "all_gather"])
def test_half_precision_is_exact_on_small_integers(dtype, exchange):
    results = [
        train(SIMULATED, parse(text), IntegerGradTask(), 2)
        for text in (f"ddp:codec={dtype},exchange={exchange}", "ddp")
    ]
    assert all(torch.equal(a, b) for a, b in zip(results[0][0]["weights"], results[1][0]["weights"], strict=True))


# 7: unbiased, and exact where it must be


@pytest.mark.parametrize(
    "codec",
    [
        QSGDCodec(levels=1, block_size=64),
        QSGDCodec(levels=5, block_size=300),
        TernGradCodec(),
        SharedTernGradCodec(),
        RandomK(density=0.5),
    ],
    ids=str,
)
def test_stochastic_codecs_are_unbiased(codec):
    x = random_values(4)
    draws = streams(5)
    mean = torch.zeros(FLAT.numel)
    count = 400
    for _ in range(count):
        mean += decoded(codec, encoded(codec, x, draws)) / count
    # A number is off by at most one step, seldom if it is small: its variance is below step * |x|. Five standard
    # deviations, and five draws for what is hardly ever drawn.
    step = x.norm() if isinstance(codec, QSGDCodec) else x.abs().max()
    assert ((mean - x).abs() <= 5 * (step * x.abs() / count).sqrt() + 5 * step / count).all()
    assert (mean - x).mean().abs() < 0.02


def test_qsgd_has_at_most_the_variance_of_its_bound():
    codec = QSGDCodec(levels=4, block_size=100)
    x = random_values(2, 100)
    draws = streams()
    flat = BucketSpec(((100,),), torch.float32, CPU)
    errors = [(decoded(codec, codec.encode(x, flat, draws), flat) - x).square().sum() for _ in range(200)]
    assert torch.stack(errors).mean() <= min(100 / 16, 10 / 4) * x.square().sum()


def test_terngrad_has_three_values_per_tensor_and_zero_stays_zero():
    x = random_values()
    x[:5] = 0
    for codec in (TernGradCodec(), SharedTernGradCodec()):
        out = decoded(codec, encoded(codec, x))
        for part, whole in zip(out.split(list(SIZES)), x.split(list(SIZES)), strict=True):
            assert set(part.unique().tolist()) <= {-whole.abs().max().item(), 0.0, whole.abs().max().item()}
        assert not out[:5].any()


def test_sign_codecs_are_exact_for_equal_magnitudes():
    x = torch.where(random_values() < 0, -0.25, 0.25)
    assert torch.equal(decoded(ScaledSign(), encoded(ScaledSign(), x)), x)
    assert torch.equal(decoded(Sign(), encoded(Sign(), x)), 4 * x)


def test_sign_vote_follows_majority_and_tie_gives_zero():
    votes = [torch.tensor([1.0, -2.0, 3.0]), torch.tensor([5.0, -1.0, -1.0])]
    assert run_exchange(AllGather(), Sign(), votes)[0][0][0].tolist() == [1.0, -1.0, 0.0]
    assert run_exchange(AllGather(), Sign(), [*votes, -votes[0]])[0][0][0].tolist() == [1.0, -1.0, -1.0]


# 8: PowerSGD


def run_powersgd(strategy, gradients, steps=1):
    """Run PowerSGD for some steps. Return each worker's reduced matrix and residual."""

    parts = strategy.exchange_parts
    results = run_exchange(parts.exchange, parts.codec, gradients, steps, error_feedback=parts.error_feedback)
    return [(totals[-1], residual) for totals, residual in results]


@pytest.mark.parametrize("rank", [5, 9])
def test_powersgd_of_full_rank_is_exact(rank):
    gradients = [random_values(seed, 60).view(5, 12) for seed in range(3)]
    results = run_powersgd(PowerSGD(rank=rank, min_ratio=0.0), gradients)
    for out, _ in results:
        # QR and two products in single precision, of numbers around one.
        torch.testing.assert_close(out, sum(gradients), rtol=1e-5, atol=1e-5)
        assert torch.equal(out, results[0][0])
    torch.testing.assert_close(sum(r for _, r in results), torch.zeros(60), rtol=0, atol=1e-4)


@pytest.mark.parametrize("warm_start", [True, False])
@pytest.mark.parametrize("workers", [2, 3])
def test_powersgd_of_full_rank_trains_as_synchronous(workers, warm_start):
    """The matrices are 7 x 3 and 2 x 7. This is no declared equivalence, as QR rounds even integers."""
    full = PowerSGD(rank=7, min_ratio=0.0, warm_start=warm_start)
    task = CurveFitTask(linear=True)
    dense = train(SIMULATED, parse("ddp"), task, workers, steps=10)
    for actual, other in zip(train(SIMULATED, full, task, workers, steps=10), dense, strict=True):
        torch.testing.assert_close(actual["weights"], other["weights"], rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("rank", [1, 2])
def test_powersgd_recovers_a_gradient_of_rank_one_in_one_step(rank):
    gradients = [torch.outer(random_values(1, 8), random_values(2, 30)) * scale for scale in (0.5, 2.0)]
    out, _ = run_powersgd(PowerSGD(rank=rank, min_ratio=0.0), gradients)[0]
    torch.testing.assert_close(out, sum(gradients), rtol=1e-4, atol=1e-4)


def test_powersgd_conserves_gradient_and_improves_with_warm_start():
    gradients = [random_values(seed, 600).view(20, 30) for seed in range(2)]
    results = run_powersgd(PowerSGD(rank=1), gradients)
    kept = sum(residual for _, residual in results).view(20, 30)
    torch.testing.assert_close(results[0][0] + kept, sum(gradients), rtol=1e-4, atol=1e-4)
    once, iterated = (run_powersgd(PowerSGD(rank=1, error_feedback=False), gradients, steps)[0][0] for steps in (1, 20))
    best = torch.linalg.svdvals(sum(gradients))[0]
    assert once.norm() < iterated.norm() <= best * 1.0001
    assert iterated.norm() > 0.98 * best


# Bytes


def documented_payload_bytes(name, codec, sizes):
    numel = sum(sizes)
    if name == "qsgd":
        bits = 1 + math.ceil(math.log2(codec.levels + 1))
        return 4 * math.ceil(numel / codec.block_size) + math.ceil(numel * bits / 8)
    k = max(1, int(getattr(codec, "density", 1) * numel))
    return {
        "none": 4 * numel,
        "fp16": 2 * numel,
        "bf16": 2 * numel,
        "int8": 4 * math.ceil(numel / 256) + numel,
        "int2": 4 * math.ceil(numel / 128) + math.ceil(numel / 4),
        "int4": 34 * sum(math.ceil(size / 64) for size in sizes),
        "top_k": 8 * k,
        "random_k": 4 * k,
        "low_rank": 4 * numel,  # of vectors
        "terngrad": 4 * len(sizes) + math.ceil(numel / 4),
        "terngrad_shared": numel,
        "sign": math.ceil((numel + 1) / 8),
        "scaled_sign": 4 * len(sizes) + math.ceil(numel / 8),
    }[name]


@pytest.mark.parametrize(
    ("name", "codec"),
    [*CODECS.items(), ("qsgd", QSGDCodec(levels=2, block_size=10)), ("top_k", TopKCodec(density=0.37))],
    ids=str,
)
@pytest.mark.parametrize("sizes", [(1,), (7,), (8, 1), SIZES])
def test_payload_size_matches_declared_size(name, codec, sizes):
    flat = BucketSpec(tuple((size,) for size in sizes), torch.float32, CPU)
    payload = encoded(codec, random_values(numel=flat.numel), flat=flat)
    assert sum(part.nbytes for part in payload.sent) == documented_payload_bytes(name, codec, sizes)


@pytest.mark.parametrize("width", range(1, 9))
@pytest.mark.parametrize("count", [1, 7, 8, 33])
def test_bit_packing_round_trips_at_minimal_size(width, count):
    codes = torch.randint(0, 2**width, (count,), generator=torch.Generator().manual_seed(0)).to(torch.uint8)
    data = bit_packing.pack(codes, width)
    assert data.nbytes == -(-count * width // 8)
    assert torch.equal(bit_packing.unpack(data, count, width), codes)


def test_unpack_handles_unaligned_buffers():
    parts = (torch.tensor([1.5, -2.0]), torch.tensor([3], dtype=torch.uint8))
    row = torch.cat([part.view(torch.uint8) for part in parts])
    back = unpack_bytes(torch.cat([row[:1], row])[1:], parts)
    assert all(torch.equal(a, b) for a, b in zip(back, parts, strict=True))


def test_top_k_at_one_percent_density_sends_two_percent_of_bytes():
    workload = task_workload(Digits())
    for workers in (2, 3, 8):
        place = Placement(load_cluster("local"), workers)
        sparse, dense = (CostModel.of(parse(text)).step_cost(workload, place, 64).sent[0] for text in ("top_k", "ddp"))
        assert sparse.nbytes / (workers - 1) <= 0.03 * workload.gradient_bytes
        assert sparse.nbytes / dense.nbytes == pytest.approx(0.01 * workers, rel=0.02)  # all-gather grows with W


# Cost model against simulation


@pytest.mark.extended
@pytest.mark.parametrize(
    "text",
    [
        "top_k",
        "sign_sgd",
        "terngrad",
        "powersgd",
        "ddp:codec=fp16",
        "ddp:codec=int8",
        "ddp:aggregator=median",
        "ddp:codec=int4,num_microbatches=2",
        "qsgd:bucket_size=1B",
        "top_k:overlap=false",
    ],
)
def test_cost_model_matches_simulation_without_contention(text):
    cluster = load_cluster("ethernet-1g")
    strategy = parse(text)
    training = Trainer(strategy=strategy, task=Digits(), steps=3, batch=64, evaluate=False)
    record = SimulatedEngine(DEFAULT_COMPUTE).run(training, cluster, workers=4)
    cost = CostModel.of(strategy).step_cost(task_workload(Digits()), Placement(cluster, 4), 64)
    # The cost model omits the few kernels that propagate the non-finite flag.
    assert mean_step_statistics(compute_run_time_breakdown(record)).step_time == pytest.approx(cost.step_time, rel=0.02)
    assert cost.codec > 0
    assert {span.name for span in record.logs[0].spans} >= {"compress", "decompress"}


def test_memory_estimate_includes_residuals():
    place = Placement(CLUSTER, 2)
    workload = task_workload(Digits())
    kept = [
        CostModel.of(parse(text)).step_cost(workload, place, 64).memory.get("residual", 0) / workload.gradient_bytes
        for text in ("qsgd", "top_k", "top_k:momentum_correction=true", "sign_sgd")
    ]
    assert kept == [0, 1, 2, 3]


# Incompatible options


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        (
            "ddp:codec=top_k,exchange=ring",
            "all_gather, gtopk_tree.*none, fp16, bf16, random_k, low_rank, terngrad_shared",
        ),
        ("ddp:codec=qsgd,exchange=gtopk_tree", "exchange=all_to_all, all_gather.*codec=top_k"),
        ("ddp:codec=none,error_feedback=true", "lossless"),
        ("ddp:codec=sign,error_feedback=true", "(?s)residual.*scaled_sign"),
        ("ddp:codec=terngrad_shared,error_feedback=true", "residual"),
        ("ddp:codec=fp16,momentum_correction=true", "codec=top_k"),
        ("ddp:codec=fp16,density=0.1", "top_k.*random_k"),
        ("ddp:rank=4", "codec=low_rank"),
        ("ddp:codec=fp16,levels=3", "codec=qsgd"),
        ("top_k:error_feedback=false,momentum_correction=true", "error_feedback=true"),
        ("top_k:aggregator=median", "aggregator=mean"),
        ("powersgd:aggregator=median", "aggregator=mean"),
        ("ddp:aggregator=median,exchange=ring", "exchange=all_to_all, all_gather"),
        ("ddp:codec=int8,aggregator=median,error_feedback=true,exchange=all_to_all", "exchange=all_gather"),
    ],
)
def test_incompatible_options_raise_with_alternatives(text, pattern):
    with pytest.raises(IncompatibleComponents, match=pattern):
        parse(text)


def test_every_codec_exchange_pair_runs_or_raises():
    ran = set()
    for codec, exchange in itertools.product(CODECS, ("native", "all_to_all", "all_gather", "gtopk_tree")):
        try:
            strategy = geartrain.DDP(codec=codec, exchange=exchange)
        except IncompatibleComponents:
            continue
        train(SIMULATED, strategy, CurveFitTask(), 2, steps=2)
        ran.add((codec, exchange))
    sums = {"none", "fp16", "bf16", "random_k", "low_rank", "terngrad_shared"}
    assert ran == {
        *((codec, "native") for codec in sums),
        *((codec, "all_to_all") for codec in ("none", "fp16", "bf16", "int8", "int4", "int2", "qsgd")),
        *((codec, "all_gather") for codec in CODECS if codec != "low_rank"),
        ("top_k", "gtopk_tree"),
    }


def test_momentum_correction_requires_momentum_optimizer():
    with pytest.raises(IncompatibleComponents, match="Adam"):
        train(SIMULATED, parse("top_k:momentum_correction=true"), CurveFitTask(), 2)


@pytest.mark.extended
def test_momentum_correction_learns_digits():
    strategy = parse("top_k:momentum_correction=true")
    result = run(SIMULATED, Trainer(strategy=strategy, task=Digits(), steps=120, batch=64), 2).results[0]
    assert result.metrics["accuracy"] > 0.8


@pytest.mark.extended
def test_signs_with_error_feedback_learn():
    task = DigitsWithLR(rate=0.1, momentum=0.0)
    result = run(SIMULATED, Trainer(strategy=parse("sign_sgd"), task=task, steps=200, batch=64), 2).results[0]
    assert result.metrics["accuracy"] > 0.85


def test_shared_terngrad_rejects_more_than_127_workers():
    with pytest.raises(IncompatibleComponents, match="127"):
        parse("terngrad").roles(128)
    assert parse("terngrad").roles(127).services == ()


@pytest.mark.parametrize("text", ["top_k:density=0", "gtop_k:density=1.5", "qsgd:levels=128", "powersgd:rank=0"])
def test_out_of_range_options_raise(text):
    option = text.partition(":")[2].partition("=")[0]
    with pytest.raises(StrategyError, match=f"{option}="):
        parse(text)


# A loss that is not finite


@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
@pytest.mark.parametrize("codec", CODECS.values(), ids=str)
def test_codecs_preserve_nonfinite_first_element(codec, bad):
    x = random_values()
    x[0] = bad
    out = decoded(codec, encoded(codec, x))
    codec.finalize(out)
    assert not out[0].isfinite()
    again = decoded(codec, encoded(codec, random_values()))
    codec.add(Payload(encoded(codec, x).sent, encoded(codec, x).shared), FLAT, again)
    assert not again[0].isfinite()


def test_all_reduce_exchange_sums_additive_payloads():
    gradients = [random_values(seed, 50) for seed in range(2)]
    total = run_exchange(AllReduce(), RandomK(density=1.0), gradients)[0][0][0]
    assert torch.equal(total, gradients[0] + gradients[1])


# In a user's loop


def attached_loop(text, steps, saved=None):
    """Return each worker's weights, momentum during and after `attach`, and hook and optimizer state."""

    def main(ctx):
        task = IntegerGradTask()
        strategy = parse(text)
        model = task.build_model(ctx.seed)
        optimizer = task.build_optimizer(model)
        batches = task.batches(ctx.rank, 2, 8, seed=3)
        if saved:
            model.load_state_dict(saved[ctx.rank][2]["model"])
            optimizer.load_state_dict(saved[ctx.rank][2]["optimizer"])
            batches.load_state_dict(saved[ctx.rank][2]["batches"])
        with geartrain.attach(model, optimizer, strategy=strategy, ctx=ctx) as job:
            if saved:
                job.load_state_dict(saved[ctx.rank][2]["hooks"])
            for _ in range(steps):
                optimizer.zero_grad()
                task.batch_loss(model, batches.take()).backward()
                optimizer.step()
            inside = optimizer.param_groups[0]["momentum"]
            state = {"model": model, "optimizer": optimizer, "batches": batches}
            state["hooks"] = job
            state = copy.deepcopy({name: part.state_dict() for name, part in state.items()})
        weights = [parameter.detach().clone() for parameter in model.parameters()]
        return weights, (inside, optimizer.param_groups[0]["momentum"]), state

    return SIMULATED.run(main, CLUSTER, workers=2).results


def test_optimizer_momentum_is_restored_after_attach():
    momenta = attached_loop("top_k:momentum_correction=true", 2)[0][1]
    assert momenta == (0.0, 0.5)


@pytest.mark.parametrize("cycle_momentum", [False, True])
def test_momentum_correction_rejects_a_schedule_that_sets_the_momentum(cycle_momentum):
    def main(ctx):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.9)
        schedule = torch.optim.lr_scheduler.CyclicLR(optimizer, 1.0, 1.0, cycle_momentum=cycle_momentum)
        with geartrain.attach(model, optimizer, strategy=parse("top_k:momentum_correction=true"), ctx=ctx):
            for _ in range(4):
                optimizer.zero_grad()
                model(torch.ones(1)).backward()
                optimizer.step()
                schedule.step()
        return model.weight.item()

    # The only element is sent in every step, which clears its momentum.
    with pytest.raises(IncompatibleComponents) if cycle_momentum else nullcontext():
        assert SIMULATED.run(main, CLUSTER, workers=2).results == [-4.0, -4.0]


@pytest.mark.parametrize(
    "text",
    [
        "top_k:density=0.1,bucket_size=64B",
        "gtop_k:density=0.1",
        "powersgd:rank=1,min_ratio=0.0",
        "qsgd",
        "sign_sgd",
        "ddp:codec=int4,error_feedback=true,momentum_correction=true",
        "mg_wfbp",
    ],
)
@pytest.mark.parametrize("steps", [1, 3])
def test_attached_loop_resumes_exactly(text, steps):
    whole = attached_loop(text, 5)
    rest = attached_loop(text, 5 - steps, saved=attached_loop(text, steps))
    for actual, other in zip(rest, whole, strict=True):
        assert all(torch.equal(a, b) for a, b in zip(actual[0], other[0], strict=True))


def test_sign_sgd_compresses_the_momentum_and_keeps_weight_decay():
    task = Quadratic(momentum=0.9, decay=0.1)
    x = task.build_model(0).x.detach()
    velocities = torch.zeros(2, 3)
    residuals = torch.zeros(2, 3)
    decay_velocity = torch.zeros(3)
    for step in range(6):
        gradients = torch.stack([x - target(task, rank, step) for rank in range(2)])
        velocities = task.momentum * velocities + gradients
        corrected = velocities + residuals
        sent = corrected.sign() * corrected.abs().mean(1, keepdim=True)
        residuals = corrected - sent
        decay_velocity = task.momentum * decay_velocity + task.decay * x
        x = x - task.rate * (sent.mean(0) + decay_velocity)
    torch.testing.assert_close(history("sign_sgd", task, 6).end[0], x)
