"""A node helps with a task only with work that has been verified. Every node is a process on a real server."""

import os
import time

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import geartrain as gt
from geartrain.core.task.verification import rehearsal
from tests.trainer.shared_job import (
    BATCH,
    INPUTS,
    Model,
    Node,
    assert_same_parameters,
    contrastive_loss,
    global_batches,
    make_task,
    mean_loss,
    plain_loop,
    run_job,
    token_loss,
)

pytestmark = pytest.mark.extended

STEPS = 12


def trained_samples(outcome):
    return sum(len(indices) for _, indices in outcome.passes)


def uncounted_loss(model, indices):
    return token_loss(model, indices)[0]


def summed_loss(model, indices):
    return mean_loss(model, indices) * len(indices) / 4


@pytest.mark.parametrize(("loss", "micro_batch"), [(uncounted_loss, None), (summed_loss, 5)])
def test_a_loss_needs_no_declaration(tmp_path, loss, micro_batch):
    nodes = [Node(0.002, options={"micro_batch": micro_batch}), Node(0.002, joins_at=2)]
    main, other = run_job(tmp_path, nodes, loss, steps=STEPS)
    model, losses = plain_loop(global_batches(STEPS), loss)
    assert_same_parameters(main.weights, model)
    assert main.quality.losses == pytest.approx(losses, rel=1e-5)
    assert trained_samples(other) > BATCH


def test_a_node_is_verified_although_replicas_are_never_equal(tmp_path):
    strategy = "local_sgd:period=6,fragments=2,split_tensors=true,delay=1"
    _, other = run_job(tmp_path, [Node(0.002), Node(0.002, joins_at=3)], mean_loss, strategy=strategy, steps=24)
    assert trained_samples(other) > BATCH


class OtherCode(Model):
    """Its recipe is that of `Model`, since it differs only in training."""

    def forward(self, indices):
        return super().forward(indices) * (1.1 if self.training else 1)


def test_a_node_that_computes_something_else_is_removed(tmp_path):
    nodes = [Node(0.002), Node(0.002, task_options={"model": OtherCode}, error="instead of")]
    [main] = run_job(tmp_path, nodes, mean_loss, steps=STEPS)
    assert_same_parameters(main.weights, plain_loop(global_batches(STEPS), mean_loss)[0])
    assert "evicted" in [event["kind"] for event in main.events]


@pytest.mark.multi
@pytest.mark.parametrize("has_fault", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_sharded_node_is_audited(tmp_path, has_fault):
    def loss(model, indices):
        if indices.is_meta or rehearsal._NO_AUTOCAST_BLOCKS.threads:  # an analysis, or the split test
            return mean_loss(model, indices)
        path = tmp_path / f"{os.getpid()}.{'audits' if rehearsal._EAGER.threads else 'passes'}"
        with open(path, "a") as file:
            file.write(".")
        if not path.with_suffix(".audits").exists():  # the main node slows down until the other has joined
            time.sleep(0.2 * path.stat().st_size)
        return mean_loss(model, indices)

    other = Node(0.01, task_options={"model": OtherCode} if has_fault else {}, error="instead of")
    options = {"strategy": "parallel:dp_shard=2,replicate=ddp", "workers": 2, "steps": 24}
    main, *_ = run_job(tmp_path, [Node(0.01), other], loss, min_nodes=1 if has_fault else 2, **options)
    assert_same_parameters(main.weights, plain_loop(global_batches(24), mean_loss)[0])
    assert ("evicted" in [event["kind"] for event in main.events]) == has_fault
    assert sum(path.stat().st_size > 12 for path in tmp_path.glob("*.passes")) == (2 if has_fault else 4)


class SpectralNorm(Model):
    def __init__(self):
        super().__init__()
        self.linear = nn.utils.spectral_norm(self.linear)


@pytest.mark.parametrize("num_passes", [1, 2])
def test_state_that_each_pass_moves_moves_as_often_as_alone(tmp_path, num_passes):
    options = {"strategy": f"ddp:num_microbatches={num_passes}", "steps": 24}
    nodes = [Node(0.002), Node(0.002, fails_at=6)]
    main, *_ = run_job(tmp_path, nodes, mean_loss, {"model": SpectralNorm}, min_nodes=num_passes, **options)
    alone = gt.train(make_task(mean_loss, model=SpectralNorm), batch=BATCH, device="cpu", **options)
    torch.testing.assert_close(main.weights, alone.model.state_dict())
    assert ("left" if num_passes == 1 else "unshareable") in [event["kind"] for event in main.events]


class Centered(Model):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(4, dtype=torch.float64))

    def forward(self, indices):
        outputs = super().forward(indices) - self.center
        if self.training:
            self.center.lerp_(outputs.detach().mean(0), 0.1)
        return outputs


class Normalized(Model):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(4, dtype=torch.float64)

    def forward(self, indices):
        return self.norm(super().forward(indices))


@pytest.mark.parametrize("model", [Centered, Normalized])
def test_the_main_node_trains_alone_if_a_part_would_change_the_state(tmp_path, model):
    main, other = run_job(tmp_path, [Node(0.002), Node()], mean_loss, {"model": model}, min_nodes=2, steps=STEPS)
    alone = gt.train(make_task(mean_loss, model=model), batch=BATCH, steps=STEPS, device="cpu")
    torch.testing.assert_close(main.weights, alone.model.state_dict())
    torch.testing.assert_close(other.weights, main.weights)
    assert "unshareable" in [event["kind"] for event in main.events]


def test_batch_norm_gets_whole_microbatches_and_keeps_the_statistics_of_the_main_node(tmp_path):
    nodes = [Node(0.002), Node(0.002)]
    main, other = run_job(tmp_path, nodes, mean_loss, {"model": Normalized}, min_nodes=2, steps=STEPS, micro_batch=4)
    options = {"strategy": "ddp:num_microbatches=3", "batch": BATCH, "steps": STEPS, "device": "cpu"}
    assert_same_parameters(main.weights, gt.train(make_task(mean_loss, model=Normalized), **options).model)
    assert trained_samples(other) > BATCH
    assert main.weights["norm.num_batches_tracked"] == len(main.passes)
    torch.testing.assert_close(other.weights["norm.running_mean"], main.weights["norm.running_mean"], rtol=0, atol=0)


def test_a_loss_that_couples_its_samples_later_is_no_longer_divided(tmp_path):
    def loss(model, indices):
        outputs = model(indices)
        has_warmed_up = model.uses[0] >= 10
        return F.mse_loss(outputs, INPUTS[indices].flip(1)) + has_warmed_up * outputs.mean(0).square().sum()

    def count(model, step):
        model.uses += 1

    main, _ = run_job(tmp_path, [Node(0.001), Node(0.001)], loss, {"after_step": count}, min_nodes=2, steps=40)
    assert main.logged[5].num_nodes == 2
    assert "unshareable" in [event["kind"] for event in main.events]
    assert [len(indices) for step, indices in main.passes if step == 40] == [BATCH]


GENERATOR = np.random.default_rng(0)


def noisy_loss(model, indices):
    noise = torch.tensor(GENERATOR.normal(size=(len(indices), 1)), dtype=torch.float32)
    return (model(indices) - noise).square().mean()


def test_a_task_with_its_own_generator_gets_help(tmp_path):
    _, other = run_job(tmp_path, [Node(0.002), Node(0.002, joins_at=2)], noisy_loss, steps=STEPS)
    assert trained_samples(other) > BATCH


class CountsSteps(Model):
    def __init__(self):
        super().__init__()
        self.register_buffer("steps", torch.zeros(()))


def count_step(model, step):
    model.steps += 1


def coupled_later(model, indices):
    return mean_loss(model, indices) + (contrastive_loss(model, indices) if model.steps >= 5 else 0)


def test_a_task_repeats_its_tests_when_its_loss_gains_a_term(tmp_path):
    options = {"model": CountsSteps, "after_step": count_step}
    _, other = run_job(tmp_path, [Node(0.002), Node(0.002)], coupled_later, options, min_nodes=2, steps=STEPS)
    assert max(step for step, indices in other.passes if indices) in (5, 6)  # only that step was divided
