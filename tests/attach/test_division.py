"""The workers of one launch test a loop's loss without extra iterations, and train the model of a plain loop."""

import copy
import logging
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import geartrain as gt
from geartrain.attach.division.batch_division import BatchDivision
from geartrain.common.errors import GeartrainError
from tests.job_server import start_server
from tests.runtime.launch.forked_programs import run_forked, run_forked_torchrun
from tests.script_nodes import run_nodes, with_two_workers
from tests.trainer.example_loops import Unattached, flat_weights, make_model
from tests.trainer.loops import run

BATCH = 12
EPOCHS = 5
INPUTS = torch.randn(70, 4, generator=torch.Generator().manual_seed(0))  # the last batch has 10 samples
DATASET = TensorDataset(INPUTS, INPUTS.argmax(1))
CLASS_WEIGHTS = torch.tensor([1.0, 6.0, 0.3, 2.0])

ddp = partial(gt.attach, strategy="ddp")


def mean(model, x, y, step):
    return F.cross_entropy(model(x), y)


def summed(model, x, y, step):
    return F.cross_entropy(model(x), y, reduction="sum") / 10


def class_weights(model, x, y, step):
    return F.cross_entropy(model(x), y, CLASS_WEIGHTS) + 0.01 * model[0].weight.square().sum()


def padded(model, x, y, step):
    return F.cross_entropy(model(x), y, ignore_index=0)


def masked(model, x, y, step):
    mask = x > 0.8  # sometimes empty in a part, whose gradient is then not a number
    return (model(x).square() * mask).sum() / mask.sum()


def two_denominators(model, x, y, step):
    """As DETR's classes and boxes. A part may have no box."""
    mask = x > 0.8
    return class_weights(model, x, y, step) + 2 * ((model(x).abs() * mask).sum() / mask.sum())


def shared_count(model, x, y, step):
    """As DETR was written for DDP."""
    mask = x > 0
    count = mask.sum().float()
    if dist.is_initialized():
        dist.all_reduce(count)
        count = count / dist.get_world_size()
    return class_weights(model, x, y, step) + (model(x).abs() * mask).sum() / count.item()


def logged_sum(model, x, y, step):
    loss = summed(model, x, y, step)
    if dist.is_initialized():
        dist.all_reduce(loss.detach().clone())
    return loss


def gathering(model, x, y, step):
    if dist.is_initialized():
        dist.all_gather([torch.empty_like(y) for _ in range(dist.get_world_size())], y)
    return mean(model, x, y, step)


def annealed(model, x, y, step):
    return mean(model, x, y, step) + step / 200 * model(x).square().mean()


def every_third_step(model, x, y, step):
    return mean(model, x, y, step) + (step % 3 == 1) * 0.01 * model(x).square().mean()


def clamping(model, x, y, step):
    def clamp(layer, inputs):
        layer.weight.data.clamp_(-0.3, 0.3)

    with model[2].register_forward_pre_hook(clamp):
        return mean(model, x, y, step)


def dice(model, x, y, step):
    scores = model(x).sigmoid()[:, 0]
    return 1 - 2 * (scores * (y == 0)).sum() / (scores.sum() + (y == 0).sum())


def contrastive(model, x, y, step):
    return F.cross_entropy(model(x) @ x.T, torch.arange(len(x)))


def rare_mixup(model, x, y, step):
    return mean(model, (x + x.flip(0)) / 2 if torch.rand(()) < 0.1 else x, y, step)


def finishing(job):
    return nullcontext() if isinstance(job, Unattached) else job


def train(attach, loss_of, *, accumulate=1, asks=False, counts_items=False, epochs=EPOCHS, **options):
    """Return the weights, and the size of each batch. The loop has its own counter, and a learning rate from it."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.0, 0.9)
    job = attach(model, optimizer, num_microbatches=accumulate)
    loader = job.shard(DataLoader(DATASET, BATCH, shuffle=True), **options)
    sizes = []
    step = 0
    with finishing(job):
        for _ in job.epochs(epochs * accumulate):
            for index, (x, y) in enumerate(loader):
                sizes.append(len(x))
                if counts_items:
                    job.set_loss_denominator((y != 0).sum())
                loss = loss_of(model, x, y, step)
                (loss / accumulate if accumulate > 1 else loss).backward()
                if job.ends_step if asks and attach is not Unattached else (index + 1) % accumulate == 0:
                    step += 1
                    optimizer.param_groups[0]["lr"] = 0.1 / step**0.5
                    optimizer.step()
                    optimizer.zero_grad()
    return flat_weights(model), sizes


def assert_same_model(loss_of, workers, attach=ddp, **options):
    """Return the sizes of each worker's batches."""
    expected, _ = train(Unattached, loss_of, **options)
    results = run(lambda ctx: train(attach, loss_of, **options), workers)
    for weights, _ in results:
        torch.testing.assert_close(weights, expected)
    return [sizes for _, sizes in results]


@pytest.mark.parametrize(("workers", "accumulate"), [(2, 1), (3, 2)])
@pytest.mark.parametrize("loss_of", [mean, summed, class_weights, padded, masked, annealed, every_third_step, clamping])
def test_a_divisible_loss_needs_no_declaration(loss_of, workers, accumulate, caplog):
    for sizes in assert_same_model(loss_of, workers, accumulate=accumulate):
        assert len(sizes) == 6 * EPOCHS * accumulate
        assert sizes[-2] == BATCH // workers
    assert not caplog.records


@pytest.mark.parametrize(
    ("loss_of", "workers", "options"),
    [
        (two_denominators, 2, {}),
        (two_denominators, 3, {"accumulate": 2}),
        (two_denominators, 4, {"max_share": 6}),
        (shared_count, 2, {}),
        (shared_count, 4, {"max_share": 6}),
        (logged_sum, 2, {}),
    ],
)
def test_several_denominators_and_own_collectives_are_no_fault(loss_of, workers, options, caplog):
    for sizes in assert_same_model(loss_of, workers, **options):
        assert sizes[-2] == BATCH // workers
    assert not caplog.records


def test_a_loop_that_gathers_its_samples_keeps_equal_batches(caplog):
    first, second = assert_same_model(gathering, 2, epochs=2)
    assert first == second and "not tested" in caplog.text


def test_a_job_that_ends_during_the_test_has_the_statistics_of_its_data():
    def script(attach):
        model = nn.Sequential(nn.BatchNorm1d(4), make_model())
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        job = attach(model, optimizer)
        for x, y in job.shard(DataLoader(DATASET, BATCH)):
            optimizer.zero_grad()
            mean(model, x, y, 0).backward()
            optimizer.step()
        job.finish()
        return model.state_dict()

    for state in run(lambda ctx: script(ddp)):
        torch.testing.assert_close(state, script(Unattached))


def test_a_loop_may_count_its_items_itself():
    assert_same_model(padded, 3, counts_items=True)


@pytest.mark.parametrize("loss_of", [dice, contrastive, rare_mixup])
def test_a_loss_that_fails_is_refused_until_the_user_accepts_it(loss_of):
    with pytest.raises(GeartrainError, match=r"(?s)changes its gradient.*coupled_loss=False"):
        run(lambda ctx: train(ddp, loss_of))
    for _, sizes in run(lambda ctx: train(ddp, loss_of, coupled_loss=False, epochs=1)):
        assert sizes == [6] * 5 + [5]


@pytest.mark.parametrize(("accumulate", "asks", "is_tested"), [(2, False, True), (3, True, True), (2, True, False)])
def test_a_loss_that_fails_gets_whole_batches(accumulate, asks, is_tested, caplog):
    first, second = assert_same_model(contrastive, 2, accumulate=accumulate, asks=asks)
    assert min(first) >= 10 and second[-1] >= 10
    assert ("take whole batches" in caplog.text) == is_tested


@pytest.mark.parametrize(("loss_of", "reduction"), [(mean, None), (class_weights, None), (summed, "sum")])
def test_no_worker_gets_more_than_its_max_share(loss_of, reduction, caplog):
    sizes = assert_same_model(loss_of, 3, max_share=6, loss_reduction=reduction)
    assert max(map(max, sizes)) == 6 and not caplog.records


def test_steps_that_were_divided_with_a_wrong_weight_end_the_job():
    with pytest.raises(GeartrainError, match='loss_reduction="sum"'):
        run(lambda ctx: train(ddp, summed, max_share=6), 3)
    with pytest.raises(GeartrainError, match="coupled_loss=False"):
        run(lambda ctx: train(ddp, dice, max_share=6, accumulate=2), 3)


def test_on_an_accelerator_a_worker_holds_at_most_two_shares(monkeypatch):
    monkeypatch.setattr(BatchDivision, "_is_on_cpu", False)
    assert max(map(max, assert_same_model(class_weights, 4))) == 6


def own_noise(model, x, y, step):
    return mean(model, x + torch.tensor(np.sin(1000 * step + np.arange(4)), dtype=x.dtype), y, step)


@pytest.mark.parametrize(
    ("loss_of", "strategy", "options", "reason"),
    [
        (mean, "ddp", {"max_share": 6}, "no worker free"),
        (mean, "local_sgd:period=2", {}, "own gradient"),
        (own_noise, "ddp", {}, "no repeatable gradient"),
    ],
)
def test_a_loss_that_cannot_be_tested_is_reported_until_it_is_declared(loss_of, strategy, options, reason, caplog):
    attach = partial(gt.attach, strategy=strategy)
    run(lambda ctx: train(attach, loss_of, loss_reduction="mean", **options))
    assert not caplog.records
    run(lambda ctx: train(attach, loss_of, **options))
    [record] = caplog.records
    assert record.levelno == logging.WARNING and reason in record.getMessage()


def test_a_denominator_that_real_steps_hide_must_be_given():
    class Hide(torch.autograd.Function):
        """As compiled code does, which trials run eagerly."""

        forward = staticmethod(lambda ctx, loss: loss.clone())
        backward = staticmethod(lambda ctx, gradient: gradient)

    def main(ctx):
        def loss_of(model, x, y, step):
            loss = padded(model, x, y, step)
            if ctx.rank:
                return loss
            gradients = torch.autograd.grad(loss, list(model.parameters()))
            return Hide.apply(sum((p * g).sum() for p, g in zip(model.parameters(), gradients, strict=True)))

        train(ddp, loss_of)

    with pytest.raises(GeartrainError, match="set_loss_denominator"):
        run(main)


def test_a_worker_may_leave_out_a_pass_without_items():
    def script(attach):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        job = attach(model, optimizer)
        loader = job.shard(DataLoader(DATASET, BATCH, shuffle=True, drop_last=True))
        for _ in job.epochs(8):
            for x, y in loader:
                optimizer.zero_grad()
                if (y > 1).any():
                    F.cross_entropy(model(x)[y > 1], y[y > 1]).backward()
                optimizer.step()
        job.finish()
        return flat_weights(model)

    for weights in run(lambda ctx: script(ddp), 4):
        torch.testing.assert_close(weights, script(Unattached))


def gan(attach, generator_loss):
    generator = make_model()
    critic = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    optimizers = [torch.optim.SGD(each.parameters(), 0.1) for each in (critic, generator)]
    job = attach([generator, critic], optimizers)
    loader = job.shard(DataLoader(DATASET, BATCH, shuffle=True))
    with finishing(job):
        for _ in job.epochs(4):
            for x, _ in loader:
                fake = generator(x)
                optimizers[0].zero_grad()
                (F.softplus(-critic(x.sin())) + F.softplus(critic(fake.detach()))).mean().backward()
                optimizers[0].step()
                optimizers[1].zero_grad()
                generator_loss(critic(fake)).backward()
                optimizers[1].step()
    return flat_weights(generator, critic)


def test_every_loss_of_a_step_is_tested(caplog):
    def usual(scores):
        return F.softplus(-scores).mean()

    for weights in run(lambda ctx: gan(ddp, usual)):
        torch.testing.assert_close(weights, gan(Unattached, usual))
    assert not caplog.records
    with pytest.raises(GeartrainError, match="coupled_loss=False"):
        run(lambda ctx: gan(ddp, lambda scores: usual(scores) - scores.var()))


def noisy_loop(strategy, stop, saved=None):
    """With dropout, batch norm and a scaler, a sum as the loss, and a look at a batch before each epoch."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 4))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    with gt.attach(model, optimizer, strategy=strategy, scaler=scaler) as job:
        loader = job.shard(DataLoader(DATASET, BATCH, shuffle=True, generator=torch.Generator().manual_seed(0)))
        if saved is not None:
            for owner, state in zip((model, optimizer, job), saved, strict=True):
                owner.load_state_dict(state)
        sizes = []
        for _ in job.epochs(stop):
            kept = iter(loader)
            next(kept)
            for x, y in loader:
                sizes.append(len(x))
                optimizer.zero_grad()
                scaler.scale(summed(model, x, y, 0)).backward()
                scaler.step(optimizer)
                scaler.update()
        state = copy.deepcopy([owner.state_dict() for owner in (model, optimizer, job)])
    return flat_weights(model), sizes, state


@pytest.mark.parametrize("strategy", ["ddp", "ddp:delay=1", "ddp:codec=bf16"])
def test_noise_and_batch_norm_pass_and_the_replicas_stay_equal(strategy, caplog):
    (first, _, state), (second, sizes, _) = run(lambda ctx: noisy_loop(strategy, 4))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert state[2]["job"]["split_test"]["weightings"] == ["sum"]
    assert sizes[19:] == [6] * 4 + [5] and not caplog.records


@pytest.mark.parametrize("stop", [1, 3, 4])
def test_a_resumed_job_divides_its_steps_alike(stop):
    states = [state for _, _, state in run(lambda ctx: noisy_loop("ddp", stop))]
    resumed = run(lambda ctx: noisy_loop("ddp", 5, states[ctx.rank])[1])
    first, second = run(lambda ctx: noisy_loop("ddp", 5)[1])
    assert resumed[0] == first[6 * stop :] and resumed[1][-6:] == second[-6:]  # a tester begins its batch again


SCRIPT = """
import sys

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
inputs = torch.randn(200, 4)
loader = DataLoader(TensorDataset(inputs, inputs.argmax(1)), 16, shuffle=True, num_workers=1)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
if sys.argv[1] != "plain":
    import geartrain as gt

    job = gt.attach(model, optimizer)
    loader = job.shard(loader)
step = 0
while step < 45:
    for x, y in loader:
        step += 1
        optimizer.param_groups[0]["lr"] = 0.1 * min(step / 10, 10 / step)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y, torch.tensor([1.0, 6.0, 0.3, 2.0])).backward()
        optimizer.step()
        if step % 4 == 0 and dist.is_initialized():
            steps = torch.tensor(step)
            dist.all_reduce(steps)
            assert steps == 2 * step
        if step == 45:
            break
if sys.argv[1] != "plain":
    job.finish()
    assert len(x) < 16
if sys.argv[1] == "plain" or job.is_main:
    torch.save(model.state_dict(), sys.argv[1])
"""


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(400)
@pytest.mark.xdist_group("processes")
def test_under_torchrun_a_script_keeps_its_counter_its_break_and_its_collectives(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    plain = run_forked([tmp_path / "train.py", "plain"], tmp_path, timeout=180)
    assert plain.returncode == 0, plain.stderr
    shared = run_forked_torchrun(
        tmp_path / "train.py", ["shared"], tmp_path, timeout=180, GEARTRAIN_STRATEGY="auto:exact=true"
    )
    assert shared.returncode == 0, shared.stderr
    torch.testing.assert_close(torch.load(tmp_path / "shared"), torch.load(tmp_path / "plain"))


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(300)
def test_the_workers_of_a_main_node_test_the_loss_while_it_is_alone(tmp_path):
    for loss_of, last_sizes in [(summed, {4, 6}), (dice, {10})]:
        folder = tmp_path / loss_of.__name__
        script = with_two_workers(lambda node, loss_of=loss_of: train(ddp, loss_of), first_index=0)
        with start_server(folder / "server") as server:
            workers = run_nodes(script, server, folder, count=2, join_step=None)
        for worker in workers:
            weights, sizes = worker.result
            torch.testing.assert_close(weights, train(Unattached, loss_of)[0])
            assert len(sizes) == 6 * EPOCHS and sizes[-1] in last_sizes
