"""Tests `offload_state` on small models, with a lower threshold: results, resuming, lost members, memory and costs."""

import math
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.comm import offload_plan
from geartrain.comm.codecs.base import BucketSpec
from geartrain.comm.exchange import pipeline
from geartrain.comm.exchange.offloaded_reducer import OffloadedReducer
from geartrain.comm.exchange.transfers import Transpose
from geartrain.comm.host_memory import matching_slices
from geartrain.common.cache import LRUCache
from geartrain.common.errors import IncompatibleComponents
from geartrain.core.membership import Members
from geartrain.elastic import replica_summary
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.costs import local_sgd as local_sgd_costs
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.simulated import simulate
from geartrain.simulator.runs.arguments import resolve_workload
from geartrain.simulator.simulated.engine import SimulatedContext
from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER, plain_loop, resume, train
from tests.fake_cuda.processes import launch_with_fake_gpus
from tests.strategies import gpu_memory
from tests.strategies.mlp_task import MLPTask
from tests.tiers import slow

TASK = MLPTask(width=5, momentum=0.5)

# With these codecs, the boundaries of the buckets do not matter.
ELEMENTWISE = [
    "local_sgd:period=2,warmup=1",
    "diloco:period=2,delay=1,codec=bf16,error_feedback=true",
    "streaming_diloco:period=2,fragments=2,outer_optimizer=torch.optim:Adafactor",
    "fedavg:period=2,aggregator=median",
    "sparta:density=0.3",
    "local_sgd:period=2,fragments=2,split_tensors=true,delay=1",
    "sparta:density=0.3,delay=1",
    "ddp:codec=bf16,error_feedback=true,momentum_correction=true,num_microbatches=2",
    "ddp:codec=bf16,error_feedback=true,delay=1",
    "ddp:codec=fp16,overlap=false",
]


@pytest.fixture
def low_threshold(monkeypatch):
    monkeypatch.setattr(offload_plan, "MAX_RESIDENT_NUMEL", 0)
    monkeypatch.setattr(local_sgd_costs, "_profiles", LRUCache(16))


@pytest.fixture
def few_buckets(low_threshold, monkeypatch):
    monkeypatch.setattr(offload_plan, "_BUCKETS_PER_MODEL", 4)


@pytest.mark.parametrize("limit", [1, 4, 7, 12, 100])
def test_buckets_and_slices_cover_each_value_once(limit):
    shapes = [(), (0, 3), (5, 3), (2, 3, 4), (9,)]
    sizes = [sum(map(math.prod, bucket)) for bucket in offload_plan.split_into_buckets(shapes, limit)]
    assert sum(sizes) == sum(map(math.prod, shapes))
    assert 0 < min(sizes) <= max(sizes) <= limit

    source = torch.arange(24).view(4, 3, 2).permute(2, 1, 0)
    target = torch.zeros(2, 3, 4)
    for values, total in matching_slices([source, target], limit):
        assert values.numel() <= limit
        total.add_(values)
    assert torch.equal(target, source)


@pytest.mark.usefixtures("few_buckets")
@pytest.mark.parametrize("text", ELEMENTWISE)
def test_a_resumed_offloaded_run_equals_one_with_resident_state(text):
    strategy = parse(text)
    expected = train(SIMULATED, replace(strategy, offload_state=False), TASK, 2, steps=5)[0]["weights"]
    saved = train(SIMULATED, strategy, TASK, 2, steps=2)
    for result in resume(SIMULATED, strategy, TASK, 2, steps=3, saved=saved)[:2]:
        torch.testing.assert_close(result["weights"], expected, rtol=0, atol=1e-12)


@pytest.mark.usefixtures("few_buckets")
@pytest.mark.parametrize("text", ["local_sgd:period=1", "top_k:density=1,momentum_correction=false"])
def test_without_a_compression_error_it_equals_a_plain_loop(text):
    weights = train(SIMULATED, parse(text), TASK, 3)[0]["weights"]
    torch.testing.assert_close(weights, plain_loop(TASK, steps=4, batch=8))


@pytest.mark.usefixtures("few_buckets")
def test_a_server_steps_offloaded_buckets_as_workers_step_the_model():
    options = "period=2,fragments=2,delay=1,warmup=1,outer_optimizer=adam"
    expected = train(SIMULATED, parse(f"local_sgd:{options},offload_state=false"), TASK, 2, steps=6)[0]["weights"]
    torch.testing.assert_close(train(SIMULATED, parse(f"fedavg:{options}"), TASK, 2, steps=6)[0]["weights"], expected)


@pytest.mark.extended
def test_pipeline_stages_may_lie_on_both_sides_of_the_threshold(monkeypatch):
    strategy = parse("parallel:pp=2,replicate=local_sgd:period=2:delay=1")
    expected = train(SIMULATED, strategy, TASK, 4)[0]["weights"]
    monkeypatch.setattr(offload_plan, "MAX_RESIDENT_NUMEL", 33)
    torch.testing.assert_close(train(SIMULATED, strategy, TASK, 4)[0]["weights"], expected)


@pytest.mark.parametrize("background", [False, True])
def test_a_round_that_fails_in_a_later_bucket_is_undone(background, monkeypatch):
    launch = Transpose.launch
    counts = [0, 0]

    def fail_in_the_second_round(transfer, ctx, members):
        counts[ctx.rank] += 1
        if counts[ctx.rank] == 5:
            raise RuntimeError("a member was lost")
        return launch(transfer, ctx, members)

    def main(ctx):
        parts = parse("ddp:codec=int2,block_size=4").exchange_parts
        specs = [BucketSpec(((30,),), torch.float32, ctx.device)]
        reducer = OffloadedReducer(parts, ctx, specs, bucket_numel=10, values_on_host=True, background=background)
        members = Members(group=ctx.workers, nodes=(0, 1))
        total = torch.zeros(30)
        for fails in (False, True):
            flat = torch.arange(30.0) * (1 + ctx.rank)
            if fails:
                reducer.start(0, flat, 1.0, members)
                with pytest.raises(RuntimeError, match="lost"):
                    reducer.wait()
            reducer.start(0, flat, 1.0 + 2 * ctx.rank, members)
            reducer.wait()
            total += flat
        reducer.close()
        return total, reducer.residuals()[0]

    monkeypatch.setattr(Transpose, "launch", fail_in_the_second_round)
    monkeypatch.setattr(SimulatedContext, "members_can_change", True)
    (total, residual), (other_total, other_residual) = SIMULATED.run(main, CLUSTER, workers=2).results
    assert torch.equal(total, other_total)
    torch.testing.assert_close(total + residual + other_residual, 2 * 1.75 * torch.arange(30.0))


def test_a_paper_with_its_own_schedule_refuses_to_offload():
    with pytest.raises(IncompatibleComponents, match="offload_state"):
        parse("daso:offload_state=true")


@pytest.mark.extended
@pytest.mark.parametrize("text", ["diloco:period=2,codec=int8", slow("local_sgd:period=2,delay=1,codec=int2"), "top_k"])
def test_the_cost_model_agrees_with_a_simulation(text):
    cluster = load_cluster("ethernet-10g")
    workload = resolve_workload("alexnet", cluster)
    spec = RunSpec(workload=workload, cluster=cluster, strategy=parse(text), ranks=2, batch=64)
    predicted = predict(spec)
    simulated = simulate(spec, steps=5)
    resident = predict(replace(spec, strategy=replace(spec.strategy, offload_state=False)))
    assert predicted.step_time > resident.step_time
    assert predicted.step_time == pytest.approx(simulated.step_time, rel=0.1)
    assert predicted.bytes_per_rank == pytest.approx(simulated.bytes_per_rank)


@pytest.mark.extended
def test_a_prediction_by_simulation_counts_the_state_as_host_memory():
    analytical, simulated = (
        gt.Run(workload="alexnet", cluster="ethernet-10g", workers=2, strategy=strategy).predict().peak_memory
        for strategy in ("diloco:period=2", "diloco:period=2,period_seconds=100")
    )
    assert sum(simulated.host.values()) == pytest.approx(sum(analytical.host.values()), rel=0.01)
    assert simulated.total == pytest.approx(analytical.total, rel=0.1)


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.usefixtures("low_threshold")
def test_the_device_needs_under_two_more_bytes_per_parameter_as_predicted():
    model = gpu_memory.Model("embedding", width=160)
    strategies = ["diloco:period=1,delay=1,codec=int2", "powersgd"]
    predictions = gpu_memory.predict(model, strategies)
    for measured, predicted in zip(gpu_memory.measure(model, strategies), predictions, strict=True):
        assert measured.device < 2
        assert measured.device == pytest.approx(predicted.device, abs=0.3)
        assert measured.host == pytest.approx(predicted.host, abs=0.1)


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.usefixtures("low_threshold")
def test_looking_ahead_copies_one_bucket_at_a_time_as_predicted():
    model = gpu_memory.Model("layers", width=160)
    strategies = ["ddp:codec=int4,delay=1", "ddp:delay=1,bucket_size=100kB", "ddp:delay=1"]
    measurements = gpu_memory.measure(model, strategies)
    assert measurements[0].device < 2
    for measured, predicted in zip(measurements, gpu_memory.predict(model, strategies), strict=True):
        assert measured.device == pytest.approx(predicted.device, abs=0.5)
        assert measured.host == pytest.approx(predicted.host, abs=0.1)


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.usefixtures("low_threshold")
def test_an_elastic_node_offloads_only_if_its_device_memory_is_short(tmp_path, monkeypatch):
    # These limits are small beside a large model.
    monkeypatch.setattr(pipeline, "MAX_HELD_BYTES", 0)
    monkeypatch.setattr(replica_summary, "VALUES_PER_STEP", 2**14)
    model = gpu_memory.Model("layers", width=160)
    strategies = ["ddp:codec=int4,error_feedback=true,delay=1"]
    with gt.serve("127.0.0.1:0", tmp_path, min_nodes=2) as server:
        invite = str(server.invite_path)
        [roomy] = gpu_memory.measure(model, strategies, invite=invite)
        [short] = gpu_memory.measure(model, strategies, invite=invite, capacity=24 * model.numel)
    assert roomy.device > 12
    assert short.device < 4  # no float32 copy; how many buckets overlap with the next step depends on timing
    assert roomy.host < 5  # the residuals, until the first round
    assert short.host > 12


@pytest.mark.multi
@pytest.mark.usefixtures("few_buckets", "workdir")
@pytest.mark.parametrize(
    "strategies",
    [
        pytest.param(ELEMENTWISE[1:2], marks=pytest.mark.extended, id="diloco"),
        pytest.param(ELEMENTWISE, marks=pytest.mark.slow, id="all"),
    ],
)
def test_a_resumed_run_on_gpus_equals_one_on_cpus(strategies):
    task = gt.Task(
        model=lambda: nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1)),
        train_data=TensorDataset(torch.arange(256.0).sin().view(64, 4)),
        loss=lambda model, batch: (model(batch[0]) - 1).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5),
    )

    def work():
        for index, strategy in enumerate(strategies):
            losses = {}
            for device in ("cpu", "cuda"):
                options = {"strategy": strategy, "batch": 8, "device": device, "out": f"{device}-{index}"}
                gt.train(task, steps=2, **options)
                losses[device] = gt.train(task, steps=6, resume=True, **options).quality.losses
            assert losses["cuda"] == pytest.approx(losses["cpu"], rel=1e-4), strategy

    launch_with_fake_gpus(work)
