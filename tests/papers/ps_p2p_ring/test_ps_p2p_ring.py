"""Tests of parameter server, peer-to-peer and ring (arXiv 1909.02061) against derived formulas.

W workers, M bytes, links of B bytes per second each way with latency alpha. Compute is free unless a test says
otherwise, so that a step's time is its communication.
"""

import pytest
import torch
from torch import nn

from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.trainer.loop.trainer import Trainer

B = 1.25e9
ALPHA = 50e-6
CLUSTER = load_cluster("ethernet-10g")

PS = "parameter_server"
SHARDED = "peer_to_peer:kind=sharded"
BROADCAST = "peer_to_peer:kind=broadcast"
RING = "ddp:overlap=false,bucket_size=none,exchange=ring"
RESNET50 = 25_557_032


class SingleTensorTask(Task):
    """Task with one parameter of `numel` elements and almost no compute."""

    name = "flat"
    source = "made for tests"

    def __init__(self, numel):
        self.numel = numel

    def build_model(self, seed):
        model = nn.Module()
        model.weight = nn.Parameter(torch.zeros(self.numel, device="meta"))
        return model

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.5)

    def batch_loss(self, model, batch):
        return model.weight.sum() * batch.inputs.sum()

    def batches(self, rank, num_workers, batch, seed):
        return RepeatedBatch(
            Batch.pair(torch.zeros(batch // num_workers), torch.zeros(batch // num_workers), 1 / num_workers)
        )


class LinearStackTask(SingleTensorTask):
    """Eight 256 x 256 layers, whose compute and communication balance at 10 Gbit/s and 16,384 samples.

    All kernels are compute-bound, so a layer's time is the sum of its kernels' times, as the cost model assumes.
    """

    name = "layers"

    def __init__(self):
        self.numel = 8 * 256 * 256

    def build_model(self, seed):
        with torch.device("meta"):
            return nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(8)))

    def batch_loss(self, model, batch):
        return model(batch.inputs).sum()

    def batches(self, rank, num_workers, batch, seed):
        inputs = torch.empty(batch // num_workers, 256, device="meta")
        return RepeatedBatch(Batch.pair(inputs, inputs, 1 / num_workers))


class RepeatedBatch:
    def __init__(self, batch):
        self.batch = batch

    def take(self, num_samples=None):
        return self.batch

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


def simulate(text, workers, task, *, batch=None, compute=None, steps=2):
    strategy = parse(text)
    training = Trainer(strategy=strategy, task=task, steps=steps, batch=batch or workers)
    services = strategy.roles(workers).services
    return SimulatedEngine(compute).run(training, CLUSTER, workers=workers, services=services, meta=True)


def step_time(record, step=-1):
    """The slowest worker's time in a step."""
    marks = [log.steps[step] for log in record.logs if log.role == "worker"]
    return max(mark.end - mark.begin for mark in marks)


def communication_time(text, workers, numel):
    return step_time(simulate(text, workers, SingleTensorTask(numel)))


def cost(text, workers, task, batch):
    strategy = parse(text)
    place = Placement(CLUSTER, workers, strategy.roles(workers).services)
    return CostModel.of(strategy).step_cost(task_workload(task), place, batch)


def messages(record, rank):
    """The sizes of what a rank sent in its first step, and how many receives it posted."""
    log = record.logs[rank]
    mark = log.steps[0]
    ops = [op for op in log.ops if mark.begin <= op.posted < mark.end]
    return [op.nbytes for op in ops if op.kind == "send"], sum(op.kind == "recv" for op in ops)


TIME_FORMULAS = {
    PS: lambda w, m: 2 * (ALPHA + w * m / B),
    "parameter_server:servers=2": lambda w, m: 2 * (ALPHA + max(w * m / (2 * B), m / B)),
    "parameter_server:servers=4": lambda w, m: 2 * (ALPHA + max(w * m / (4 * B), m / B)),
    SHARDED: lambda w, m: 2 * (w - 1) * ALPHA + 2 * (w - 1) / w * m / B,
    SHARDED + ",sends=all_at_once": lambda w, m: 2 * ALPHA + 2 * (w - 1) / w * m / B,
    BROADCAST: lambda w, m: (w - 1) * (ALPHA + m / B),
    BROADCAST + ",sends=all_at_once": lambda w, m: ALPHA + (w - 1) * m / B,
    RING: lambda w, m: 2 * (w - 1) * ALPHA + 2 * (w - 1) / w * m / B,
}


@pytest.mark.extended
@pytest.mark.parametrize("text", TIME_FORMULAS)
@pytest.mark.parametrize("workers", [2, 3, 8])
@pytest.mark.parametrize("numel", [1_000, 1_000_003])
def test_communication_time_matches_formula(text, workers, numel):
    # Not exactly: no number of workers divides the larger size, so a chunk has up to one element more.
    expected = TIME_FORMULAS[text](workers, 4 * numel)
    assert communication_time(text, workers, numel) == pytest.approx(expected, rel=1e-3)


@pytest.mark.parametrize(
    ("workers", "milliseconds"),
    [(2, (327.2, 81.9, 81.8, 81.9)), (4, (654.4, 123.0, 245.5, 123.0)), (8, (1308.6, 143.8, 572.8, 143.8))],
)
def test_resnet50_times_match_reference_table(workers, milliseconds):
    """The derived reference table, which rounds to a tenth of a millisecond and M to 102.2 MB."""
    times = [1e3 * communication_time(text, workers, RESNET50) for text in (PS, SHARDED, BROADCAST, RING)]
    assert times == pytest.approx(milliseconds, rel=5e-4, abs=0.06)


@pytest.mark.parametrize("workers", [2, 4, 8])
def test_traffic_matches_reference_table(workers):
    size = 4 * 64 * workers
    part = size // workers
    table = {
        PS: ([size], 1),
        "parameter_server:servers=2": ([size // 2] * 2, 2),
        SHARDED: ([part] * (2 * (workers - 1)), 2 * (workers - 1)),
        BROADCAST: ([size] * (workers - 1), workers - 1),
        RING: ([part] * (2 * (workers - 1)), 2 * (workers - 1)),
    }
    for text, expected in table.items():
        record = simulate(text, workers, SingleTensorTask(size // 4))
        assert messages(record, 0) == expected, text
    server = messages(simulate(PS, workers, SingleTensorTask(size // 4)), workers)[0]
    assert server == [size] * workers


def test_ring_sends_balanced_chunks_with_expected_total():
    workers = 4
    numel = 1_003
    record = simulate(RING, workers, SingleTensorTask(numel))
    sizes = [messages(record, rank)[0] for rank in range(workers)]
    assert {size for rank in sizes for size in rank} == {4 * 250, 4 * 251}
    assert all(len(rank) == 2 * (workers - 1) for rank in sizes)
    assert sum(map(sum, sizes)) == 2 * (workers - 1) * 4 * numel


@pytest.mark.extended
def test_server_time_grows_linearly_and_ring_time_stays_flat():
    numel = 10_000_000
    servers = [communication_time(PS, workers, numel) for workers in (2, 4, 8, 16)]
    assert [time / servers[0] for time in servers] == pytest.approx([1, 2, 4, 8], rel=1e-2)
    rings = [communication_time(RING, workers, numel) for workers in (2, 4, 8, 16)]
    assert max(rings) < 2 * min(rings)
    assert rings[-1] == pytest.approx(2 * 4 * numel / B, rel=0.08)  # M (W - 1)/W is 6 % below M at W = 16


@pytest.mark.parametrize("workers", [3, 4, 8])
def test_ring_is_fastest_when_bandwidth_bound(workers):
    numel = 24 * 400_000  # all numbers of workers divide it
    ring, sharded, broadcast, server = (
        communication_time(text, workers, numel) for text in (RING, SHARDED, BROADCAST, PS)
    )
    assert ring <= sharded * (1 + 1e-9) < broadcast < server
    assert server / broadcast == pytest.approx(2 * workers / (workers - 1), rel=1e-2)


@pytest.mark.parametrize("workers", [4, 8])
def test_server_beats_ring_below_crossover_size(workers):
    assert communication_time(PS, workers, 16) == pytest.approx(2 * ALPHA, rel=1e-2)
    assert communication_time(RING, workers, 16) == pytest.approx(2 * (workers - 1) * ALPHA, rel=1e-2)
    crossover = B * ALPHA * (workers - 2) / (workers - 1 + 1 / workers) / 4
    for factor, ring_wins in ((0.98, False), (1.02, True)):
        numel = round(crossover * factor)
        assert (communication_time(RING, workers, numel) < communication_time(PS, workers, numel)) == ring_wins


def test_a_colocated_server_per_worker_is_sharded_peer_to_peer():
    workers = 4
    numel = 400_000
    servers = simulate(f"parameter_server:servers={workers},placement=colocated", workers, SingleTensorTask(numel))
    peers = simulate(SHARDED + ",sends=all_at_once", workers, SingleTensorTask(numel))
    assert step_time(servers) == pytest.approx(step_time(peers), rel=1e-9)
    # At the end of the run, each worker sends one element to each remote server.
    ends = 4 * (workers - 1)
    carried = {name: nbytes - ends for name, nbytes in servers.link_bytes.items()}
    assert carried == pytest.approx(peers.link_bytes)


@pytest.mark.parametrize("workers", [2, 4])
def test_chunks_do_not_let_colocated_servers_beat_their_links(workers):
    # Each link carries its worker's gradients and its server's parameters.
    text = f"parameter_server:servers={workers},placement=colocated,chunk_size=4MiB"
    predicted = cost(text, workers, SingleTensorTask(10**7), workers)
    on_link = 2 * (workers - 1) / workers * 4e7 / B
    assert predicted.step_time - predicted.compute == pytest.approx(on_link, rel=0.01)
    assert communication_time(text, workers, 10**7) == pytest.approx(on_link, rel=0.01)


def test_a_giant_tensor_makes_its_server_the_hot_spot():
    even = communication_time("parameter_server:servers=2", 4, 100_000)
    whole = communication_time(
        "parameter_server:servers=2,partition=tensors", 4, 100_000
    )  # one tensor: one server has it all
    assert whole == pytest.approx(communication_time(PS, 4, 100_000))
    assert even < 0.6 * whole


@pytest.mark.extended
@pytest.mark.parametrize("exchange", ["ring", "native"])
@pytest.mark.parametrize("workers", [2, 4])
def test_overlap_hides_communication_behind_backward(exchange, workers):
    task = LinearStackTask()
    batch = 16_384 * workers

    def cycle(settings):
        text = f"ddp:exchange={exchange},{settings}"
        return step_time(simulate(text, workers, task, batch=batch, compute=DEFAULT_COMPUTE))

    alone = step_time(simulate("single", 1, task, batch=16_384, compute=DEFAULT_COMPUTE))
    sequential = cycle("overlap=false,bucket_size=270kB")
    overlapped = cycle("overlap=true,bucket_size=270kB")
    transfer_time = sequential - alone
    # Adding gradients into the buckets is compute that one process alone does not have.
    assert max(alone, transfer_time) * 0.99 <= overlapped <= sequential
    assert overlapped < 0.9 * sequential
    assert cycle("overlap=true,bucket_size=none") == pytest.approx(cycle("overlap=false,bucket_size=none"), rel=1e-3)


@pytest.mark.parametrize(
    "text",
    [
        *TIME_FORMULAS,
        "ddp:bucket_size=270kB",
        "ddp:bucket_size=270kB,exchange=ring",
        "ddp:overlap=false,bucket_size=600kB",
        "parameter_server:servers=2,placement=colocated",
        "parameter_server:servers=3,partition=tensors",
    ],
)
def test_cost_model_matches_simulation(text):
    task = LinearStackTask()
    workers = 4
    batch = 4 * 16_384
    simulated = step_time(simulate(text, workers, task, batch=batch, compute=DEFAULT_COMPUTE))
    assert simulated == pytest.approx(cost(text, workers, task, batch).step_time, rel=1e-2)


@pytest.mark.parametrize("text", ["single", "ddp", SHARDED, BROADCAST])
def test_one_worker_sends_nothing(text):
    record = simulate(text, 1, LinearStackTask(), batch=4_096, compute=DEFAULT_COMPUTE)
    expected = cost(text, 1, LinearStackTask(), 4_096)
    assert record.logs[0].ops == []
    assert expected.exposed_communication == 0 and expected.sent[0].nbytes == 0
    assert step_time(record) == pytest.approx(expected.compute, rel=1e-2)


def test_cost_notes_state_latency_terms():
    (sharded,) = cost(SHARDED, 4, SingleTensorTask(100), 4).notes
    (broadcast,) = cost(BROADCAST, 4, SingleTensorTask(100), 4).notes
    assert "2 (W - 1)" in sharded
    assert "W - 1" in broadcast and "2" not in broadcast


def test_overlap_preserves_total_communication_time():
    task = LinearStackTask()
    workers = 4
    batch = 4 * 16_384
    workload = task_workload(task)
    place = Placement(CLUSTER, workers)
    whole = CostModel.of(DDP(overlap=False, bucket_size=270_000, exchange="ring")).step_cost(workload, place, batch)
    hidden = CostModel.of(DDP(overlap=True, bucket_size=270_000, exchange="ring")).step_cost(workload, place, batch)
    assert max(whole.compute, whole.exposed_communication) <= hidden.step_time <= whole.step_time
    total = hidden.exposed_communication + hidden.hidden_communication
    assert total == pytest.approx(whole.exposed_communication)
