"""An elastic job trains what one process would, whoever takes part. Every node is a process on a real server."""

import copy
import re
from dataclasses import replace

import pytest
import torch
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.reports.training_page import training_page
from tests.trainer.shared_job import (
    BATCH,
    DATA,
    SIZE,
    Model,
    Node,
    Stream,
    assert_same_parameters,
    contrastive_loss,
    count_uses,
    global_batches,
    make_optimizer,
    make_task,
    mean_loss,
    plain_loop,
    run_job,
    token_loss,
)

NODES = st.builds(
    Node,
    seconds_per_sample=st.sampled_from([0.001, 0.003, 0.05]),
    joins_at=st.integers(0, 8),
    fails_at=st.none() | st.integers(1, 20),
    is_killed=st.booleans(),
    options=st.fixed_dictionaries({"micro_batch": st.sampled_from([None, 2, 5])}),
)
JOBS = st.lists(NODES, min_size=2, max_size=4)
EVERY_SAMPLE = torch.arange(SIZE)


def halve_every_epoch(optimizer):
    return StepLR(optimizer, SIZE // BATCH, 0.5)


def check_ddp_equals_one_process(folder, nodes):
    nodes = [replace(nodes[0], joins_at=0, fails_at=None), *nodes[1:]]
    task_options = {"max_grad_norm": 0.5, "lr_scheduler": halve_every_epoch, "after_step": count_uses}
    outcomes = run_job(folder, nodes, task_options=task_options, strategy="ddp", epochs=3)

    model, losses = plain_loop(global_batches(24), max_grad_norm=0.5, make_scheduler=halve_every_epoch)
    for outcome in outcomes:
        assert_same_parameters(outcome.weights, model)
        assert outcome.weights["uses"].tolist() == [3] * SIZE
    main = outcomes[0]
    assert main.quality.losses == pytest.approx(losses, rel=1e-5)
    assert {metrics.step: metrics.loss for metrics in main.logged} == pytest.approx(losses, rel=1e-5)
    kinds = [event["kind"] for event in main.events]
    assert kinds.count("joined") >= len(nodes)
    assert kinds.count("failed") + kinds.count("left") >= len(nodes) - len(outcomes)
    largest_pass = max(len(indices) for _, indices in main.passes)
    assert largest_pass <= (nodes[0].options.get("micro_batch") or BATCH)


@pytest.mark.slow  # CI compares a job that loses nodes with a plain loop in tests/faults/test_elastic.py
@pytest.mark.timeout(600)
def test_ddp_equals_one_process(tmp_path):
    nodes = [Node(0.003, options={"micro_batch": 2}), Node(0.001, fails_at=12, is_killed=True), Node(0.02, 3)]
    check_ddp_equals_one_process(tmp_path, nodes)


@pytest.mark.slow
@pytest.mark.timeout(2400)
@settings(max_examples=12, deadline=None, phases=[Phase.generate])
@given(nodes=JOBS)
def test_ddp_equals_one_process_in_many_jobs(tmp_path_factory, nodes):
    check_ddp_equals_one_process(tmp_path_factory.mktemp("job"), nodes)


@pytest.mark.extended
def test_stream_is_read_once(tmp_path):
    nodes = [Node(0.002), Node(0.002, joins_at=3, fails_at=12)]
    outcomes = run_job(tmp_path, nodes, task_options={"train_data": Stream()}, steps=24)
    model, _ = plain_loop(EVERY_SAMPLE.repeat(3).split(BATCH))
    assert_same_parameters(outcomes[-1].weights, model)


@pytest.mark.extended
def test_coupled_loss_keeps_whole_microbatches(tmp_path):
    def accumulated_loss(model, indices):
        return sum(contrastive_loss(model, part) * len(part) / BATCH for part in indices.split(5))

    outcomes = run_job(tmp_path, [Node(0.001), Node(0.002)], contrastive_loss, min_nodes=2, steps=8, micro_batch=5)
    model, _ = plain_loop(global_batches(8), accumulated_loss)
    for outcome in outcomes:
        assert outcome.passes
        assert_same_parameters(outcome.weights, model)


@pytest.mark.extended
def test_local_data_counts_by_its_size(tmp_path):
    # Each dataset repeats one sample, so that any batch of it has its full gradient. 12 samples do not divide 43:7.
    parts = [torch.full((43,), 0), torch.full((7,), 1)]
    nodes = [
        Node(seconds, task_options={"train_data": TensorDataset(part), "eval_data": TensorDataset(part)})
        for seconds, part in zip([0.003, 0.0], parts, strict=True)
    ]
    outcomes = run_job(tmp_path, nodes, mean_loss, {"local_data": True}, min_nodes=2, steps=6, evaluate_every=6)
    model, _ = plain_loop([torch.cat(parts)] * 6, mean_loss)
    for outcome in outcomes:
        assert_same_parameters(outcome.weights, model)
        assert outcome.quality.evaluations[6]["loss"] == pytest.approx(mean_loss(model, torch.cat(parts)).item(), 1e-4)


def weighted_mean(models, weights):
    mean = copy.deepcopy(models[0])
    for name, parameter in mean.named_parameters():
        terms = [model.get_parameter(name).detach() * weight for model, weight in zip(models, weights, strict=True)]
        parameter.data = sum(terms) / sum(weights)
    return mean


@pytest.mark.extended
def test_local_sgd_counts_by_samples_and_evaluates_without_sending_weights(tmp_path):
    nodes = [Node(0.002), Node(0.005), Node(0.1)]
    options = {"strategy": "local_sgd:period=10", "steps": 20, "evaluate_every": 5}
    outcomes = run_job(tmp_path, nodes, mean_loss, {"eval_data": DATA, "eval_batch_size": 8}, min_nodes=3, **options)

    models = [make_task().build_model(0) for _ in nodes]
    optimizers = [make_optimizer(model) for model in models]
    samples = [0] * len(nodes)
    for step, batch in enumerate(global_batches(20), start=1):
        shares = [dict(outcome.passes).get(step, []) for outcome in outcomes]
        assert sorted(index for share in shares for index in share) == sorted(batch.tolist())
        job_loss = 0.0
        for node, share in enumerate(shares):
            if share:
                optimizers[node].zero_grad()
                loss = mean_loss(models[node], torch.tensor(share))
                loss.backward()
                optimizers[node].step()
                samples[node] += len(share)
                job_loss += loss.item() * len(share) / BATCH
        if step % 10 == 0:
            merged = weighted_mean(models, samples)
            samples = [0] * len(nodes)
            for model in models:
                model.load_state_dict(merged.state_dict())
        evaluation_loss = mean_loss(models[0], EVERY_SAMPLE).item()  # within a period, the main node's replica
        assert outcomes[0].quality.losses[step] == pytest.approx(job_loss, rel=1e-5)
        if step % 5 == 0:
            assert outcomes[0].quality.evaluations[step]["loss"] == pytest.approx(evaluation_loss, rel=1e-5)
    for outcome in outcomes:
        assert_same_parameters(outcome.weights, models[0])


def list_files(folder):
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("[!.]*") if path.is_file())


def reduce_on_plateau(optimizer):
    return ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.6)


@pytest.mark.extended
def test_the_main_node_writes_what_one_process_would_and_the_others_only_the_model(tmp_path):
    model = make_task().build_model(0)
    optimizer = make_optimizer(model)
    scheduler = reduce_on_plateau(optimizer)
    evaluations = {}
    for step, indices in enumerate(global_batches(24), start=1):
        optimizer.zero_grad()
        token_loss(model, indices)[0].backward()
        optimizer.step()
        if step % 3 == 0:
            evaluations[step] = token_loss(model, EVERY_SAMPLE)[0].item()
            scheduler.step(evaluations[step])
    assert optimizer.param_groups[0]["lr"] < 0.05

    nodes = [
        Node(0.002, options={"out": tmp_path / "main"}),
        Node(0.002, joins_at=4, options={"out": tmp_path / "other", "batch": 4, "steps": 5, "evaluate_every": 2}),
        Node(0.002, options={"out": tmp_path / "main"}),  # on a shared disk
    ]
    task_options = {"eval_data": DATA, "eval_batch_size": 7, "lr_scheduler": reduce_on_plateau}
    # Only the first evaluation counts as an improvement, so the job stops after the eighth.
    options = {"evaluate_every": 3, "keep_best": "loss", "callbacks": [gt.EarlyStopping(patience=7, min_delta=100)]}
    outcome, other, _ = run_job(tmp_path, nodes, task_options=task_options, steps=60, **options)
    gt.train(make_task(**task_options), batch=BATCH, steps=60, device="cpu", out=tmp_path / "alone", **options)
    assert list_files(tmp_path / "main") == list_files(tmp_path / "alone")
    assert list_files(tmp_path / "other") == ["model/model.safetensors"]
    assert_same_parameters(load_file(tmp_path / "other" / "model" / "model.safetensors"), model)
    assert max(len(indices) for _, indices in other.passes) <= 4
    assert outcome.steps == 24
    losses = {step: metrics["loss"] for step, metrics in outcome.quality.evaluations.items()}
    assert losses == pytest.approx(evaluations, rel=1e-4)
    assert outcome.quality.best_step == min(evaluations, key=evaluations.get) == 24
    assert_same_parameters(outcome.weights, model)
    assert_same_parameters(outcome.best_weights, model)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ddp", "parallel:dp_shard=2,replicate=ddp"])
def test_nodes_with_two_workers_accumulate_and_stand_by(tmp_path, strategy):
    nodes = [Node(0.0, options={"micro_batch": 4}), Node(0.2)]
    task_options = {"max_grad_norm": 0.5, "eval_data": DATA}
    options = {"strategy": strategy, "workers": 2, "steps": 8, "evaluate_every": 4}
    outcomes = run_job(tmp_path, nodes, task_options=task_options, min_nodes=2, **options)
    model, losses = plain_loop(global_batches(8), max_grad_norm=0.5)
    for outcome in outcomes:
        assert_same_parameters(outcome.weights, model)
    assert outcomes[0].quality.losses == pytest.approx(losses, rel=1e-5)
    assert outcomes[0].quality.evaluations[8]["loss"] == pytest.approx(token_loss(model, EVERY_SAMPLE)[0].item(), 1e-4)


@pytest.mark.slow
def test_lost_samples_are_counted_and_the_report_marks_the_failure(tmp_path):
    nodes = [Node(0.002, options={"out": tmp_path / "out"}), Node(0.002, fails_at=6)]
    [outcome] = run_job(tmp_path, nodes, strategy="local_sgd:period=4", steps=40)
    [dropped] = re.findall(r"dropped (\d+) sample", " ".join(outcome.result.notes))
    assert 0 < int(dropped) <= 4 * BATCH
    [event] = [event for event in outcome.events if event["kind"] == "left"]
    assert f"{event['name']} left" in training_page(outcome.result)
    assert outcome.logged[-1].num_nodes == 1


@pytest.mark.slow
def test_resumed_job_continues_its_order_and_a_new_node_takes_its_batch(tmp_path):
    first = Node(options={"out": tmp_path / "out", "resume": True})
    run_job(tmp_path, [first], steps=5)
    outcomes = run_job(tmp_path, [first, Node(joins_at=6, options={"batch": None})], steps=24)
    model, losses = plain_loop(global_batches(24))
    for outcome in outcomes:
        assert_same_parameters(outcome.weights, model)
    assert outcomes[0].quality.losses == pytest.approx(losses, rel=1e-5)


class TrackingModel(Model):
    """Keeps a running statistic, as batch norm does: the number of passes that this replica has run."""

    def __init__(self):
        super().__init__()
        self.register_buffer("passes", torch.zeros(()))

    def forward(self, indices):
        self.passes += self.training
        return super().forward(indices)


@pytest.mark.slow
def test_outdated_buffers_of_a_standby_node_reach_no_model(tmp_path):
    nodes = [Node(seconds, options={"out": tmp_path / str(seconds)}) for seconds in (0.0, 0.5)]
    task_options = {"model": TrackingModel, "eval_data": DATA}
    options = {"steps": 8, "evaluate_every": 4, "keep_best": "loss"}
    main, standby = run_job(tmp_path, nodes, task_options=task_options, min_nodes=2, **options)
    assert main.weights["passes"].item() == standby.weights["passes"].item() == pytest.approx(8)
    assert main.best_weights["passes"].item() == pytest.approx(main.quality.best_step)
