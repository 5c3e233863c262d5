"""Ordinary losses, state and faults on two nodes: the job gives the model of a plain loop, with or without help."""

import logging
import os
import random
import time
import warnings
from contextlib import nullcontext
from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

import geartrain as gt
from tests.job_server import start_server
from tests.script_nodes import is_extra_step, is_filler, run_nodes, with_two_workers
from tests.tiers import slow
from tests.trainer.example_loops import INPUTS, Unattached, flat_weights, ignore_batch, make_model

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(300)]

DATASET = TensorDataset(torch.arange(60), INPUTS[:60].argmax(1))
CLASS_WEIGHTS = torch.tensor([1.0, 6.0, 0.3, 2.0])


def train(attach, loss_of, on_batch=ignore_batch, *, collate=None, epochs=4, dataset=DATASET, num_workers=0, **options):
    model = make_model()
    model.register_buffer("codebook", torch.zeros(4))
    optimizer = torch.optim.SGD(model.parameters(), 0.02, 0.9)
    job = attach(model, optimizer)
    loader = job.shard(DataLoader(dataset, 12, shuffle=True, collate_fn=collate, num_workers=num_workers), **options)
    with job if attach is not Unattached else nullcontext():
        for epoch in job.epochs(epochs):
            for rows, targets in loader:
                on_batch(job, rows)
                optimizer.zero_grad()
                loss_of(model, INPUTS[rows], targets, epoch).backward()
                optimizer.step()
    return torch.cat([flat_weights(model), model.codebook])


def run(script, tmp_path, strategy="ddp", **options):
    """Return both nodes, and the main node's warnings. They start together."""

    def logged(node):
        lines = node.metrics["log"] = []
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: lines.append(record.getMessage())
        logging.getLogger("geartrain").addHandler(handler)
        node.seconds_per_sample = 0.001
        return script(partial(gt.attach, strategy=strategy), node)

    with start_server(tmp_path / "server", min_nodes=options.pop("min_nodes", 2)) as server:
        main, other = run_nodes(logged, server, tmp_path, **{"join_step": None, **options})
    assert main.error is None and main.num_extra_batches == 0
    return main, other, "\n".join(main.metrics["log"])


def cross_entropy(model, x, y, epoch):
    return F.cross_entropy(model(x), y)


def class_weights(model, x, y, epoch):
    return F.cross_entropy(model(x), y, CLASS_WEIGHTS)


def summed(model, x, y, epoch):
    return F.cross_entropy(model(x), y, reduction="sum") / 10


def masked_mean(model, x, y, epoch):
    mask = x > 1  # often empty in a share
    return (model(x).square() * mask).sum() / mask.sum().clamp(min=1e-9)


def dice(model, x, y, epoch):
    scores = model(x).sigmoid()[:, 0]
    return 1 - 2 * (scores * (y == 0)).sum() / (scores.sum() + (y == 0).sum())


def codebook(model, x, y, epoch):
    model.codebook.lerp_(model(x).detach().mean(0), 0.1)
    return F.cross_entropy(model(x) + model.codebook, y)


# CI trains with class weights under a hand-written schedule, below.
@pytest.mark.parametrize("loss_of", [slow(class_weights), summed, masked_mean])
def test_a_divisible_loss_needs_no_declaration(loss_of, tmp_path):
    main, other, log = run(lambda attach, node: train(attach, loss_of, node.on_batch), tmp_path)
    torch.testing.assert_close(main.result, train(Unattached, loss_of))
    assert len(other.rows) > 40
    assert "is verified" in log


def test_a_later_node_repeats_only_the_beginning_of_the_split_test(tmp_path):
    has_helped = tmp_path / "has helped"

    def script(node):
        def on_batch(job, rows):
            if not node.batches:
                node.metrics["tests"] = node.num_extra_batches
            node.on_batch(job, rows)
            if node.index == 1 and node.batches:
                has_helped.touch()
            if node.index == 0 and job.step == 6:
                elastic = gt.init().elastic
                while len(elastic.record.members) < 3 and not elastic.waiting_nodes():
                    time.sleep(0.02)

        while node.index == 2 and not has_helped.exists():
            time.sleep(0.02)
        return train(partial(gt.attach, strategy="ddp"), class_weights, on_batch)

    with start_server(tmp_path / "server", min_nodes=2) as server:
        main, first, later = run_nodes(script, server, tmp_path, count=3, join_step=None)
    torch.testing.assert_close(main.result, train(Unattached, class_weights))
    assert later.rows
    assert later.metrics["tests"] <= first.metrics["tests"] - 4 * 2  # it has divided four batches fewer


@pytest.mark.parametrize(("loss_of", "cause"), [(dice, "changes its gradient"), (codebook, "into codebook")])
def test_the_main_node_trains_alone_what_cannot_be_shared(loss_of, cause, tmp_path):
    main, other, log = run(lambda attach, node: train(attach, loss_of, node.on_batch), tmp_path)
    torch.testing.assert_close(main.result, train(Unattached, loss_of), rtol=0, atol=0)
    torch.testing.assert_close(other.result, main.result)
    assert other.rows == []
    assert log.count("cannot help") == 1 and cause in log


@pytest.mark.parametrize(("fault", "cause"), [("labels", "another batch[1]"), ("loss", "its loss is")])
def test_a_node_that_computes_something_else_never_counts(fault, cause, tmp_path):
    def script(attach, node):
        def collate(samples):
            rows, targets = default_collate(samples)
            return rows, (targets + 1) % 4 if node.index and fault == "labels" else targets

        def loss_of(model, x, y, epoch):
            return F.cross_entropy(model(x), y, label_smoothing=0.05 * node.index * (fault == "loss"))

        return train(attach, loss_of, node.on_batch, collate=collate)

    main, other, log = run(script, tmp_path, min_nodes=1, join_step=1, may_fail=True)
    torch.testing.assert_close(main.result, train(Unattached, cross_entropy))
    assert other.rows == []
    assert "was evicted" in log and cause in log and "is verified" not in log


def test_an_error_while_the_main_node_prepares_an_audit_leaves_it_training_alone(tmp_path):
    def script(attach, node):
        with mock.patch("geartrain.attach.verification.verifier.plan_audit", side_effect=TypeError("an odd field")):
            return train(attach, cross_entropy, node.on_batch)

    main, other, log = run(script, tmp_path)
    torch.testing.assert_close(main.result, train(Unattached, cross_entropy))
    assert other.rows == [] and log.count("an odd field") == 1


def test_noise_that_no_seed_repeats_does_not_keep_an_honest_node_out(tmp_path):
    def script(attach, node):
        generator = np.random.default_rng()

        class Noisy(TensorDataset):
            def __getitem__(self, index):
                return (*super().__getitem__(index), generator.random(4, np.float32))

        model = nn.Sequential(make_model(), nn.Dropout(0.2))
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        with attach(model, optimizer) as job:
            loader = job.shard(DataLoader(Noisy(*DATASET.tensors), 12, num_workers=node.index))
            for _ in job.epochs(8):
                for rows, targets, noise in loader:
                    node.on_batch(job, rows)
                    optimizer.zero_grad()
                    F.cross_entropy(model(INPUTS[rows] + noise * torch.randn(len(rows), 4)), targets).backward()
                    optimizer.step()

    main, other, _ = run(script, tmp_path)
    assert len(other.rows) > 60
    assert sorted(main.rows + other.rows) == sorted(8 * list(range(60)))


@pytest.mark.parametrize("has_weight", [slow(False), True])
def test_a_loss_that_couples_its_samples_only_later_is_found(has_weight, tmp_path):
    def loss_of(model, x, y, epoch):
        if has_weight:
            return cross_entropy(model, x, y, epoch) + (epoch >= 3) * 1.0 * dice(model, x, y, epoch)
        return (cross_entropy if epoch < 3 else dice)(model, x, y, epoch)

    main, _, log = run(lambda attach, node: train(attach, loss_of, node.on_batch, epochs=9), tmp_path)
    assert "cannot help" in log and "changes its gradient" in log
    torch.testing.assert_close(main.result, train(Unattached, loss_of, epochs=9))


def test_a_loss_that_later_keeps_only_the_easiest_samples_is_found(tmp_path):
    def loss_of(model, x, y, epoch):
        scores = model(x)
        count = len(x) if epoch < 3 else int(0.75 * len(x))
        kept = F.cross_entropy(scores, y, reduction="none").argsort()[:count]
        return F.cross_entropy(scores[kept], y[kept])

    main, other, log = run(lambda attach, node: train(attach, loss_of, node.on_batch, epochs=5), tmp_path)
    assert other.rows and "changes its gradient" in log
    torch.testing.assert_close(main.result, train(Unattached, loss_of, epochs=5))


@pytest.mark.parametrize(
    ("counter", "loss_of", "gets_help"),
    [
        ("batch", cross_entropy, True),
        slow("second batch", cross_entropy, True),
        ("batch", dice, False),
        ("step", dice, True),
    ],
)
def test_a_schedule_that_counts_for_itself_keeps_its_pace(counter, loss_of, gets_help, tmp_path):
    def accumulate(attach, node=None):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.2)
        job = attach(model, optimizer, num_microbatches=2)
        loader = job.shard(DataLoader(range(48), 8))
        num_batches = num_steps = 0
        for _ in job.epochs(4):
            for rows in loader:
                if node is not None:
                    node.on_batch(job, rows)
                if counter != "second batch" or num_batches % 2 == 0:
                    optimizer.param_groups[0]["lr"] = 0.2 * 0.9 ** (num_steps if counter == "step" else num_batches)
                loss_of(model, INPUTS[rows], DATASET.tensors[1][rows], 0).backward()
                num_batches += 1
                if num_batches % 2 == 0 if node is None else job.ends_step:
                    optimizer.step()
                    optimizer.zero_grad()
                    num_steps += 1
        job.finish()
        return flat_weights(model)

    main, other, log = run(accumulate, tmp_path)
    torch.testing.assert_close(main.result, accumulate(Unattached))
    assert other.rows if gets_help else "from the job's step" in log


def test_a_script_that_needs_whole_batches_does_not_end_on_the_main_node(tmp_path):
    def loss_of(model, x, y, epoch):
        return F.cross_entropy(model(x.view(12, 4)), y)

    def script(attach, node):
        def on_batch(job, rows):
            if node.index == 0 and job.step == 1:
                while "fails on" not in "".join(node.metrics["log"]):
                    time.sleep(0.02)

        return train(attach, loss_of, on_batch)

    main, _, log = run(script, tmp_path, min_nodes=1, may_fail=True)
    torch.testing.assert_close(main.result, train(Unattached, loss_of))
    assert "fails on a part of a batch" in log


def test_a_script_that_needs_pairs_does_not_end_on_the_main_node(tmp_path):
    def loss_of(model, x, y, epoch):
        return F.cross_entropy(model(x.view(-1, 2, 4)).flatten(0, 1), y)

    def script(attach, node):
        def on_batch(job, rows):
            while node.index == 0 and job.step == 1 and "fails on" not in "".join(node.metrics["log"]):
                time.sleep(0.02)

        return train(attach, loss_of, on_batch)

    main, _, log = run(script, tmp_path, min_nodes=1, may_fail=True)
    torch.testing.assert_close(main.result, train(Unattached, loss_of))
    assert "so its shares will be even" in log


@pytest.mark.parametrize("strategy", ["ddp:delay=1", slow("diloco:period=4")])
def test_audits_repeat_under_other_strategies(strategy, tmp_path):
    def script(attach, node):
        return train(attach, cross_entropy, node.on_batch, epochs=8)

    main, other, log = run(script, tmp_path, strategy)
    torch.testing.assert_close(other.result, main.result)
    assert other.num_extra_batches > 21  # the first test and the first audit
    assert len(main.rows + other.rows) == 8 * 60
    assert "evicted" not in log


def test_a_late_node_is_verified_although_no_replica_is_ever_the_shared_model(tmp_path):
    def script(attach, node):
        return train(attach, cross_entropy, node.on_batch, epochs=8)

    _, other, log = run(script, tmp_path, "diloco:period=4,delay=2", min_nodes=1, join_step=6)
    assert other.rows and "is verified" in log


def test_a_compiled_model_is_verified_and_stays_compiled(tmp_path):
    def script(attach, node):
        calls = node.metrics["compiled"] = []

        late = node.metrics["compiled in a real step"] = []

        def backend(graph, inputs):
            late.extend([] if is_extra_step() else [graph.code])
            return lambda *args: calls.append(1) or graph(*args)

        forward = torch.compile(lambda model, x: model(x), backend=backend, fullgraph=True)

        def loss_of(model, x, y, epoch):
            return class_weights(partial(forward, model), x, y, epoch)

        return train(attach, loss_of, node.on_batch, epochs=2)

    main, other, _ = run(script, tmp_path)
    torch.testing.assert_close(main.result, train(Unattached, class_weights, epochs=2))
    assert other.rows and len(main.metrics["compiled"]) == 9  # all but the audit step
    assert other.metrics["compiled in a real step"] == []


def test_only_loader_workers_read_a_dataset_that_has_them(tmp_path):
    """A file that the script's own process has opened would have one position for all workers."""

    class OpenedOnFirstUse(TensorDataset):
        opener = None

        def __getitem__(self, index):
            self.opener = self.opener or os.getpid()
            assert self.opener == os.getpid()
            return super().__getitem__(index)

    def script(attach, node):
        dataset = OpenedOnFirstUse(*DATASET.tensors)
        return train(attach, cross_entropy, node.on_batch, dataset=dataset, num_workers=2), dataset.opener

    main, other, log = run(script, tmp_path)
    assert main.result[1] is None and other.result[1] is None
    assert other.rows and "Could not check" not in log
    torch.testing.assert_close(main.result[0], train(Unattached, cross_entropy))


def train_with_generators(attach, node, num_workers):
    """Return the weights, and all numbers that the real steps have drawn."""
    in_loop, legacy, in_collator = np.random.default_rng(0), np.random.RandomState(1), random.Random(2)
    for_torch = torch.Generator().manual_seed(3)
    between_steps = np.random.default_rng(4)

    class Noisy(TensorDataset):
        generator = np.random.default_rng(5)

        def __getitem__(self, index):
            return (*super().__getitem__(index), self.generator.random(), np.random.random())

    def collate(samples):
        return *default_collate(samples), torch.tensor([in_collator.random() for _ in samples], dtype=torch.float64)

    def start_worker(worker):
        np.random.seed(worker + 100 * epoch)
        Noisy.generator = np.random.default_rng(worker + 100 * epoch + 50)

    torch.manual_seed(0)
    np.random.seed(9)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    options = {"collate_fn": collate, "num_workers": num_workers, "worker_init_fn": start_worker}
    drawn = []
    with attach(model, optimizer) as job:
        loader = job.shard(DataLoader(Noisy(*DATASET.tensors), 12, **options))
        for epoch in job.epochs(3):
            torch.manual_seed(epoch)
            in_collator.seed(epoch)
            node.metrics[f"epoch {epoch}"] = between_steps.random()
            for rows, targets, *loaded in loader:
                node.on_batch(job, rows)
                size = len(rows)
                noise = [torch.tensor(each) for each in (in_loop.normal(size=size), legacy.rand(size))]
                noise += [torch.rand(size, generator=for_torch, dtype=torch.float64), torch.rand(size).double()]
                noise = torch.stack(noise + loaded, dim=1)
                optimizer.zero_grad()
                F.cross_entropy(model(INPUTS[rows] * noise.mean(1, keepdim=True).float()), targets).backward()
                optimizer.step()
                if job.step > 1 and not (is_extra_step() or is_filler()):  # an audit seeds all generators alike
                    drawn += noise.flatten().tolist()
    return drawn


@pytest.mark.parametrize("num_workers", [slow(0), 1])
def test_nodes_draw_other_noise_from_the_scripts_own_generators(num_workers, tmp_path):
    main, other, log = run(partial(train_with_generators, num_workers=num_workers), tmp_path)
    assert len(other.rows) > 20 and "evicted" not in log
    assert not set(main.result) & set(other.result)
    assert all(main.metrics[f"epoch {epoch}"] == other.metrics[f"epoch {epoch}"] for epoch in range(3))


@pytest.mark.parametrize("kind", [slow("sampler"), "stream", "sampler with global generators"])
def test_a_late_node_follows_the_order_of_a_sampler_with_generators_and_state(kind, tmp_path):
    class Shuffled(IterableDataset):
        def __init__(self, get):
            self.get = get
            self.generator = np.random if "global" in kind else np.random.default_rng(0)
            self.python = random if "global" in kind else random.Random(0)
            self.rows = list(range(60))
            self.num_epochs = 0

        def __len__(self):
            return 60

        def __iter__(self):
            self.python.shuffle(self.rows)
            self.num_epochs += 1
            return map(self.get, np.roll(self.generator.permutation(self.rows), self.num_epochs).tolist())

    def train_in_order(attach, on_batch=ignore_batch):
        random.seed(0)
        np.random.seed(0)
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        job = attach(model, optimizer)
        if kind != "stream":
            loader = job.shard(DataLoader(DATASET, 12, sampler=Shuffled(int)))
        else:
            loader = job.shard(DataLoader(Shuffled(DATASET.__getitem__), 12))
        with job if attach is not Unattached else nullcontext():
            for _ in job.epochs(6):
                for rows, targets in loader:
                    on_batch(job, rows)
                    optimizer.zero_grad()
                    F.cross_entropy(model(INPUTS[rows]), targets).backward()
                    optimizer.step()
        return flat_weights(model)

    main, other, _ = run(lambda attach, node: train_in_order(attach, node.on_batch), tmp_path, min_nodes=1, join_step=7)
    torch.testing.assert_close(main.result, train_in_order(Unattached))
    assert len(other.rows) > 20


def test_nodes_draw_other_rows_from_the_scripts_own_generator(tmp_path):
    def script(attach, node):
        generator = np.random.default_rng(0)
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        with attach(model, optimizer) as job:
            for _ in job.steps(12, batch_size=12):
                rows = torch.tensor(generator.integers(2**40, size=len(job.share)))
                node.on_batch(job, rows)
                optimizer.zero_grad()
                model(INPUTS[rows % 60]).square().mean().backward()
                optimizer.step()

    main, other, _ = run(script, tmp_path)
    assert len(other.rows) > 20
    assert len(set(main.rows + other.rows)) == 12 * 12


def train_with_own_schedule(attach, loss_of, on_batch=ignore_batch):
    """Return the weights and the logged values. A counter sets the rate after backward."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters())
    job = attach(model, optimizer)
    loader = job.shard(DataLoader(DATASET, 12))
    count = 0
    logged = []
    with job if attach is not Unattached else nullcontext():
        for epoch in job.epochs(6):
            own = []
            for rows, targets in loader:
                on_batch(job, rows)
                optimizer.zero_grad()
                loss = loss_of(model, INPUTS[rows], targets, epoch)
                own.append([loss.item(), rows.float().mean().item()])
                job.track(loss=loss, row=rows.float().mean())
                loss.backward()
                count += 1
                optimizer.param_groups[0]["lr"] = 0.3 / count**0.5
                optimizer.step()
            logged.append(np.mean(own, axis=0).tolist() if attach is Unattached else list(job.metrics().values()))
    return flat_weights(model), logged


@pytest.mark.parametrize("loss_of", [slow(summed), class_weights])
def test_a_late_node_follows_a_hand_written_schedule_and_tracked_losses_cover_the_batch(loss_of, tmp_path):
    main, other, log = run(
        lambda attach, node: train_with_own_schedule(attach, loss_of, node.on_batch), tmp_path, min_nodes=1, join_step=3
    )
    torch.testing.assert_close(main.result, train_with_own_schedule(Unattached, loss_of), rtol=1e-4, atol=1e-5)
    assert len(other.rows) > 60 and "repaired" not in log


def test_the_record_for_status_has_the_tracked_loss_of_the_whole_batch(tmp_path):
    def script(attach, node):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with attach(model, optimizer) as job:
            for rows, targets in job.shard(DataLoader(DATASET, 12, drop_last=True)):
                node.on_batch(job, rows)
                optimizer.zero_grad()
                job.track(loss=rows.float().mean())
                F.cross_entropy(model(INPUTS[rows]), targets).backward()
                optimizer.step()
            return job.elastic._node.record.loss

    main, other, _ = run(script, tmp_path)
    last_rows = list(DataLoader(DATASET, 12, drop_last=True))[-1][0]
    assert other.rows and main.result == pytest.approx(last_rows.float().mean().item())


@pytest.mark.parametrize("has_fault", [False, True])
def test_a_sharded_node_is_audited(has_fault, tmp_path):
    def train_sharded(node):
        from torch.distributed.fsdp import fully_shard

        ctx = gt.init()
        model = make_model()
        fully_shard(model, mesh=ctx.mesh(("shard", 2)))
        optimizer = torch.optim.SGD(model.parameters(), 0.02, 0.9)
        smoothing = 0.05 * (has_fault and node.index == 3)  # only on the second worker of the other node
        with gt.attach(model, optimizer, strategy="ddp") as job:
            loader = job.shard(DataLoader(DATASET, 12))
            for _ in job.epochs(3):
                for rows, targets in loader:
                    node.on_batch(job, rows)
                    optimizer.zero_grad()
                    F.cross_entropy(model(INPUTS[rows]), targets, label_smoothing=smoothing).backward()
                    optimizer.step()
        return torch.cat([each.full_tensor().flatten() for each in model.parameters()]).detach()

    script = with_two_workers(with_two_workers(train_sharded, first_index=0), first_index=2)
    with start_server(tmp_path / "server", min_nodes=1 if has_fault else 2) as server:
        nodes = run_nodes(
            script,
            server,
            tmp_path,
            count=4,
            num_main_workers=2,
            join_step=1 if has_fault else None,
            may_fail=has_fault,
        )
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.02, 0.9)
    for rows, targets in 3 * list(DataLoader(DATASET, 12)):
        optimizer.zero_grad()
        cross_entropy(model, INPUTS[rows], targets, 0).backward()
        optimizer.step()
    assert nodes[2].num_extra_batches > 0
    assert bool(nodes[2].rows) != has_fault
    torch.testing.assert_close(nodes[0].result, flat_weights(model))


@pytest.mark.parametrize(("loss_of", "is_attached"), [slow(cross_entropy, False), (dice, False), (cross_entropy, True)])
def test_a_teacher_that_moves_in_each_pass_moves_as_often_as_alone(loss_of, is_attached, tmp_path):
    def train_with_teacher(attach, on_batch=ignore_batch):
        model = nn.ModuleList([make_model(), make_model().requires_grad_(False)])
        student, teacher = model
        optimizer = torch.optim.SGD(student.parameters(), 0.1)
        job = attach(student if is_attached else model, optimizer, num_microbatches=2, state=[teacher] * is_attached)
        loader = job.shard(DataLoader(DATASET, 10))
        with job if attach is not Unattached else nullcontext():
            for epoch in job.epochs(4):
                for index, (rows, targets) in enumerate(loader):
                    on_batch(job, rows)
                    for old, new in zip(teacher.parameters(), student.parameters(), strict=True):
                        old.data = old.data.lerp(new.data, 0.1)
                    loss_of(lambda x: student(x) - teacher(x), INPUTS[rows], targets, epoch).backward()
                    if getattr(job, "ends_step", index % 2):
                        optimizer.step()
                        optimizer.zero_grad()
        return flat_weights(model)

    main, other, log = run(lambda attach, node: train_with_teacher(attach, node.on_batch), tmp_path)
    torch.testing.assert_close(main.result, train_with_teacher(Unattached))
    assert bool(other.rows) == (loss_of is cross_entropy)
    assert ("each micro-batch writes" in log) == (loss_of is dice)


def test_a_step_that_is_repeated_after_a_lost_node_moves_a_teacher_once(tmp_path):
    def train_with_teacher(attach, on_batch=ignore_batch):
        model = nn.ModuleList([make_model(), make_model().requires_grad_(False)])
        student, teacher = model
        optimizer = torch.optim.SGD(student.parameters(), 0.1)
        job = attach(model, optimizer)
        loader = job.shard(DataLoader(DATASET, 12))
        with job if attach is not Unattached else nullcontext():
            for _ in job.epochs(2):
                optimizer.param_groups[0]["train_mode"] = True  # as a schedule-free optimizer does
                for rows, targets in loader:
                    on_batch(job, rows)
                    for old, new in zip(teacher.parameters(), student.parameters(), strict=True):
                        old.data = old.data.lerp(new.data, 0.1)
                    optimizer.zero_grad()
                    F.cross_entropy(student(INPUTS[rows]) - teacher(INPUTS[rows]), targets).backward()
                    optimizer.step()
        return flat_weights(model)

    def script(attach, node):
        def on_batch(job, rows):
            if node.index and job.step == 6:
                raise ValueError("planned")
            node.on_batch(job, rows)

        return train_with_teacher(attach, on_batch)

    main, other, _ = run(script, tmp_path, min_nodes=1, join_step=1, may_fail=True)
    torch.testing.assert_close(main.result, train_with_teacher(Unattached))
    assert other.rows and other.error.endswith("planned\n")


@pytest.mark.parametrize("kind", ["meter", "scheduler"])
def test_a_scheduler_but_no_meter_needs_every_pass(kind, tmp_path):
    def train_with_state(attach, on_batch=ignore_batch):
        model = make_model()
        meter = nn.Module()
        meter.register_buffer("sums", torch.zeros(2))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        job = attach(model, optimizer, num_microbatches=2, state=[meter], schedulers=[scheduler])
        loader = job.shard(DataLoader(DATASET, 10))
        with job if attach is not Unattached else nullcontext():
            for epoch in job.epochs(2):
                for index, (rows, targets) in enumerate(loader):
                    on_batch(job, rows)
                    loss = dice(model, INPUTS[rows], targets, epoch)
                    loss.backward()
                    meter.sums += torch.tensor([loss.item(), 1])
                    if ends_step := getattr(job, "ends_step", index % 2):
                        optimizer.step()
                        optimizer.zero_grad()
                    if ends_step or kind == "scheduler":
                        with warnings.catch_warnings(action="ignore"):  # of a step before the optimizer's
                            scheduler.step()
        return flat_weights(model)

    main, other, log = run(lambda attach, node: train_with_state(attach, node.on_batch), tmp_path)
    torch.testing.assert_close(main.result, train_with_state(Unattached))
    assert bool(other.rows) == (kind == "meter")
    assert ("the attached ExponentialLR" in log) == (kind == "scheduler")


@pytest.mark.parametrize("changes_loss", [True, False], ids=["a running center", "a meter"])
def test_attached_state_keeps_the_main_node_alone_only_if_the_loss_depends_on_it(changes_loss, tmp_path):
    def train_with_state(attach, on_batch=ignore_batch):
        model = make_model()
        state = nn.Module()
        state.register_buffer("center", torch.zeros(4))
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        job = attach(model, optimizer, state=[state])
        loader = job.shard(DataLoader(DATASET, 12))
        with job if attach is not Unattached else nullcontext():
            for _ in job.epochs(2):
                for rows, targets in loader:
                    on_batch(job, rows)
                    optimizer.zero_grad()
                    outputs = model(INPUTS[rows])
                    F.cross_entropy(outputs - changes_loss * state.center, targets).backward()
                    optimizer.step()
                    state.center.lerp_(outputs.detach().mean(0), 0.1)
        return flat_weights(model)

    main, other, log = run(lambda attach, node: train_with_state(attach, node.on_batch), tmp_path)
    torch.testing.assert_close(main.result, train_with_state(Unattached))
    assert bool(other.rows) != changes_loss
    assert ("attached state" in log) == changes_loss
