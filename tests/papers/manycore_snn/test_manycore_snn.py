"""The sparse, sharded spiking network against the dense one; dropped spikes; traffic."""

import math

import pytest
import torch

import geartrain as gt
from geartrain.papers.manycore_snn.method import ShardedSpikingNetwork
from geartrain.papers.manycore_snn.spike_exchange import SpikeExchange
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.conformance.harness import CLUSTER, sent_per_step
from tests.graphs import SIMULATED
from tests.sparse_tasks import simulate_steps, tiny_spiking_task


@pytest.mark.parametrize(
    ("workers", "grad_threshold", "input_scale"), [(1, 0.9, 1), (3, -math.inf, 1), (6, 0.5, 1), (2, 0.9, 0)]
)
def test_sparse_equals_dense(workers, grad_threshold, input_scale):
    """With six workers, the last has no neurons. Without input, nothing spikes."""
    task = tiny_spiking_task(neuron=gt.LIFNeuron(grad_threshold=grad_threshold))
    inputs = input_scale * task.example_batch(16).inputs

    def logits_and_gradients(model):
        logits = model(inputs)
        return logits.detach(), torch.autograd.grad(logits.exp().sum(), list(model.parameters()))

    def sharded(ctx):
        logits, gradients = logits_and_gradients(ShardedSpikingNetwork(task.build_model(0), ctx, 1.0))
        return logits, [gradient.full_tensor() for gradient in gradients]

    expected = logits_and_gradients(task.build_model(0))
    assert expected[1][0].any() == bool(input_scale)
    for result in SimulatedEngine().run(sharded, CLUSTER, workers=workers).results:
        torch.testing.assert_close(result, expected, rtol=1e-12, atol=1e-12)


def test_overflow_keeps_spikes_first_and_starves_no_neuron():
    potentials = 1.3 * torch.rand(2000, 12, generator=torch.Generator().manual_seed(0))

    def select(ctx):
        exchange = SpikeExchange(ctx.workers, gt.LIFNeuron(), 12, range(12), capacity=3)
        return exchange(potentials), exchange.num_dropped

    ((kept, dropped),) = SimulatedEngine().run(select, CLUSTER, workers=1).results
    spikes_per_row = (potentials > 1).sum(1)
    assert len((kept.rows * 12 + kept.neurons).unique()) == len(kept.rows)
    assert torch.equal(kept.values.bool(), potentials[kept.rows, kept.neurons] > 1)
    assert torch.equal(kept.rows.bincount(minlength=2000), (potentials > 0.9).sum(1).clamp(max=3))
    assert torch.equal(kept.rows.bincount(kept.values, minlength=2000).long(), spikes_per_row.clamp(max=3))
    assert dropped == (spikes_per_row - 3).clamp(min=0).sum() > 0
    assert kept.neurons.bincount().min() > 0.8 * kept.neurons.bincount().max()


@pytest.mark.extended
def test_drops_are_reported_and_do_not_depend_on_the_workers(tmp_path):
    task = tiny_spiking_task(max_grad_norm=0.1)
    options = {"strategy": "manycore_snn:max_activity=0.1", "batch": 16, **SIMULATED}
    one = gt.train(task, steps=3, **options)
    gt.train(task, workers=3, steps=2, out=tmp_path, **options)
    resharded = gt.train(task, workers=2, steps=3, out=tmp_path, resume=True, **options)
    torch.testing.assert_close(resharded.model.state_dict(), one.model.state_dict())
    assert "were dropped" in one.notes[-1] and " 0.0%" not in one.notes[-1]


@pytest.mark.parametrize(("width", "capacity"), [(40, 4), (400, 4), (40, 2)])
def test_only_indices_gradients_and_logits_are_sent(width, capacity):
    task = tiny_spiking_task((width,), neuron=gt.LIFNeuron(grad_threshold=-math.inf))  # fills the capacity
    record = simulate_steps(task, f"manycore_snn:max_activity={capacity / width}", 2, batch=8)
    entries = 8 * 5 * capacity
    counts = 2
    logits = 8 * 3
    assert sent_per_step(record, 2)[0].nbytes == 4 * entries + 8 * (entries + counts + logits)


@pytest.mark.extended
def test_threshold_warmup_equals_a_plain_loop_and_continues_after_a_resize(tmp_path):
    task = tiny_spiking_task(optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1))
    model = task.build_model(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    batches = task.batches(0, 1, 16, 0)
    grad_threshold = -100.0
    for _ in range(9):
        model.neuron = gt.LIFNeuron(grad_threshold=grad_threshold)
        batch = batches.take()
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(batch.inputs), batch.targets).backward()
        optimizer.step()
        grad_threshold += 0.5 * (0.9 - grad_threshold)

    options = {"strategy": "manycore_snn:threshold_warmup=true", "batch": 16, "out": tmp_path, **SIMULATED}
    gt.train(task, workers=1, steps=7, **options)
    resumed = gt.train(task, workers=2, steps=9, resume=True, **options)
    torch.testing.assert_close(resumed.model.state_dict(), model.state_dict())


def test_threshold_warmup_keeps_a_threshold_below_its_start():
    task = tiny_spiking_task(neuron=gt.LIFNeuron(grad_threshold=-math.inf))
    with_warmup = simulate_steps(task, "manycore_snn:threshold_warmup=true", 1).results[0]
    assert with_warmup["losses"] == simulate_steps(task, "manycore_snn", 1).results[0]["losses"]
