"""A split model is evaluated with few bytes, and with the metrics of the unsplit one."""

from collections import Counter

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.simulator.cluster import LinkSpec, Star
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.strategies.model_parallel.execution import full_model
from tests.simulator.emulated.support import cluster
from tests.tiers import slow

WIDTH = 256
WEIGHT_BYTES = 4 * WIDTH * WIDTH  # of each of the four blocks
INPUTS = torch.linspace(-2, 2, 40 * 4).view(40, 4).sin()


def make_task(metrics, *, is_frozen, inputs=INPUTS, **options):
    def build():
        blocks = []
        for _ in range(4):
            layers = nn.Sequential(nn.Linear(4, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 4))
            blocks.append(nn.Sequential(layers.requires_grad_(not is_frozen), nn.LayerNorm(4)))
        return nn.Sequential(*blocks)

    options = {"model": build, "eval_batch_size": 6, **options}
    return gt.Task(
        train_data=TensorDataset(INPUTS),
        eval_data=TensorDataset(inputs),
        loss=lambda model, batch: (model(batch[0]) - batch[0]).square().mean(),
        metrics=metrics,
        optimizer=lambda model: torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1),
        **options,
    )


def one_pass(model, batch):
    return {"first": model(batch[0])[:, 0].mean()}


def generates(model, batch):
    return {"first": model(model(batch[0]))[:, 0].mean()}


def reads_a_weight(model, batch):
    return {"first": model(batch[0])[:, 0].mean() + model[0][1].bias.sum()}


def fails_on_the_last_batch(model, batch):
    return (generates if len(batch[0]) == 4 else one_pass)(model, batch)


def evaluate(text, task, workers, change=lambda model: None):
    """Return the metrics after a step, those of a plain loop over the same model, and the bytes of the evaluation."""

    def run_rank(ctx):
        strategy = parse(text)
        worker = strategy.bind(ctx, task)
        worker.step(task.batches(*strategy.data_shard(ctx.rank, workers), 8, 0))
        with torch.no_grad():
            change(worker.model)
        num_ops = len(ctx.control_plane.current_rank_log().ops)
        worker.prepare_evaluation()
        if ctx.rank == 0:
            with worker.evaluation_model():
                pass
        num_bytes = sum(op.nbytes for op in ctx.control_plane.current_rank_log().ops[num_ops:])
        worker.gather_full_model()
        worker.close()
        return worker.distributed_metrics, worker.model, num_bytes

    results = SimulatedEngine().run(run_rank, load_cluster("ethernet-1g"), workers=workers).results
    metrics, model, _ = results[0]
    sums = Counter()
    with torch.no_grad(), task.autocast_context(torch.device("cpu")):
        for batch in task.eval_batches():
            sums["samples"] += batch.num_samples
            sums["first"] += task._parts.metrics(model, batch.data)["first"].item() * batch.num_samples
            sums["loss"] += task.batch_loss(model, batch).item() * batch.num_samples
    expected = {name: sums[name] / sums["samples"] for name in ("first", "loss")}
    return metrics, expected, sum(num_bytes for *_, num_bytes in results)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("text", "workers", "metrics", "is_frozen"),
    [
        ("pipeline:num_microbatches=2", 2, one_pass, False),
        ("parallel:pp=2,dp_replicate=2,num_microbatches=2", 4, one_pass, False),
        ("pipeline:num_microbatches=2,schedule=interleaved,virtual_stages=2", 2, one_pass, False),
        ("pipeline:num_microbatches=2", 2, generates, True),
        ("fsdp", 2, generates, True),
    ],
)
def test_no_large_weight_is_sent(text, workers, metrics, is_frozen):
    found, expected, num_bytes = evaluate(text, make_task(metrics, is_frozen=is_frozen), workers)
    assert found == pytest.approx(expected, rel=1e-5)
    assert num_bytes < WEIGHT_BYTES / 2


@pytest.mark.extended
@pytest.mark.parametrize("metrics", [generates, reads_a_weight, fails_on_the_last_batch])
def test_metrics_that_the_stages_cannot_compute_gather_the_weights(metrics):
    found, expected, _ = evaluate("pipeline:num_microbatches=2", make_task(metrics, is_frozen=False), 2)
    assert found == pytest.approx(expected, rel=1e-5)


@pytest.mark.extended
def test_a_frozen_weight_that_has_changed_is_not_rebuilt():
    def change(model):
        model[0][0][1].weight.mul_(2)

    found, expected, _ = evaluate("fsdp", make_task(one_pass, is_frozen=True), 2, change)
    assert found == pytest.approx(expected, rel=1e-5)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("text", "workers"),
    [("fsdp", 3), ("tensor_parallel", 2), slow("parallel:dp_shard=2,tp=2", 4), ("parallel:dp_shard=2,pp=2", 4)],
)
def test_a_few_samples_go_to_the_weights(text, workers):
    found, expected, num_bytes = evaluate(text, make_task(generates, is_frozen=False, inputs=INPUTS[:2]), workers)
    assert found == pytest.approx(expected, rel=1e-5)
    assert num_bytes < (workers - 1) * WEIGHT_BYTES  # a quarter of what a gather sends


@pytest.mark.extended
def test_layers_in_place_round_as_under_autocast():
    task = make_task(one_pass, is_frozen=False, inputs=INPUTS[:2], autocast=torch.bfloat16)
    found, expected, num_bytes = evaluate("fsdp", task, 2)
    assert found == pytest.approx(expected, rel=1e-2) and num_bytes < WEIGHT_BYTES


@pytest.mark.extended
@pytest.mark.parametrize("has_memory", [True, False])
def test_for_many_samples_a_weight_is_gathered_once_if_there_is_room(has_memory, monkeypatch):
    monkeypatch.setattr(full_model, "available_memory_bytes", lambda: 10**9 if has_memory else 0)
    task = make_task(one_pass, is_frozen=False, inputs=INPUTS.repeat(20, 1), eval_batch_size=200)
    found, expected, num_bytes = evaluate("fsdp", task, 2)
    assert found == pytest.approx(expected, rel=1e-5)
    assert 4 * WEIGHT_BYTES <= num_bytes < (1.1 if has_memory else 4.1) * 4 * WEIGHT_BYTES


@pytest.mark.extended
def test_a_weight_that_a_metric_changes_is_used_as_changed():
    def halves_a_weight(model, batch):
        model[0][0][1].weight.mul_(0.5)
        return one_pass(model, batch)

    found, expected, _ = evaluate("fsdp", make_task(halves_a_weight, is_frozen=False, inputs=INPUTS[:2]), 2)
    assert found == pytest.approx(expected, rel=1e-5)


class Tables(nn.Module):
    def __init__(self):
        super().__init__()
        self.bags = nn.ModuleList(nn.EmbeddingBag(WIDTH * WIDTH // 4, 4, mode="sum", padding_idx=9) for _ in range(2))
        self.head = nn.Linear(4, 4)

    def forward(self, inputs):
        rows = (inputs.abs() * 16_000).long().index_fill(1, torch.tensor([1]), 9)
        return self.head(self.bags[0](rows) + self.bags[1](rows, per_sample_weights=inputs))


@pytest.mark.extended
@pytest.mark.parametrize("text", ["fsdp", "table_wise"])
def test_only_the_needed_rows_of_a_table_are_sent(text):
    found, expected, num_bytes = evaluate(text, make_task(one_pass, is_frozen=False, model=Tables), 2)
    assert found == pytest.approx(expected, rel=1e-5)
    assert num_bytes < WEIGHT_BYTES / 10


@pytest.mark.extended
@pytest.mark.parametrize(("bandwidth", "num_notes"), [("100 kbit/s", 1), ("1 Gbit/s", 0)])
def test_slow_gathers_are_reported(bandwidth, num_notes):
    task = make_task(generates, is_frozen=False, inputs=INPUTS.repeat(10, 1), eval_batch_size=200)
    hosts = cluster(Star(link=LinkSpec(bandwidth=bandwidth, latency="0 s")), 2)
    result = gt.train(task, strategy="pipeline", workers=2, steps=1, batch=8, engine="simulated", cluster=hosts)
    assert sum("gathers" in note for note in result.notes) == num_notes
