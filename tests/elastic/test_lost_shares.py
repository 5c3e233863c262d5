"""Whatever happens to another node, a user's loop trains each sample once per epoch. The nodes are threads."""

import copy
import gc
import math
import random
import threading
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import geartrain as gt
from geartrain.attach.guards import misuse
from tests.elastic.memory import MemoryServer
from tests.elastic.test_node import PATIENCE, in_thread, results_of
from tests.tiers import seeds
from tests.trainer.example_loops import Unattached

BATCH = 6
SIZE = 14 * BATCH  # with four batches in a step, the last one of an epoch has two
EPOCHS = 2
INPUTS = torch.randn(SIZE, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
KINDS = {"plain": 1, "stream": 1, "rows": 1, "scaler": 1, "counts": 4, "asks": 4}
LOOK_AHEAD = "ddp:delay=1"


@pytest.fixture(autouse=True)
def threads_as_nodes(monkeypatch):
    monkeypatch.setattr(misuse, "num_collectives_started", lambda: 0)  # it counts those of all threads
    yield
    gc.collect()  # a child that a later test forks would hang when it collected the process groups


class Killed(Exception):
    pass


@dataclass(frozen=True)
class Fault:
    kind: str
    step: int


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(SIZE))


class Model(nn.Module):
    """With plain SGD, each entry of `counts` adds up the weights with which its sample was trained."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(3, dtype=torch.float64))
        self.counts = nn.Parameter(torch.zeros(EPOCHS, SIZE, dtype=torch.float64))

    def forward(self, epoch, rows):
        return (INPUTS[rows] @ self.weight).sin().mean() - self.counts[epoch, rows].mean()


def batches_of(job, kind):
    if kind == "rows":
        for step in job.steps(EPOCHS * SIZE // BATCH, batch_size=BATCH):
            epoch, start = divmod(step * BATCH, SIZE)
            yield epoch, torch.arange(start, start + BATCH)[job.share], True
        return
    loader = job.shard(DataLoader(Stream() if kind == "stream" else range(SIZE), BATCH))
    for epoch in job.epochs(EPOCHS):
        for index, rows in enumerate(loader):
            ends_step = KINDS[kind] == 1 or index % 4 == 3 or index == len(loader) - 1
            yield epoch, rows, getattr(job, "ends_step", ends_step) if kind == "asks" else ends_step


def train(kind, attach, on_batch=lambda job: 1):
    """`on_batch` returns a factor for the loss, or None to skip the batch."""
    model = Model()
    count = KINDS[kind]
    groups = [{"params": [model.weight], "momentum": 0.9}, {"params": [model.counts], "lr": BATCH * count}]
    optimizer = torch.optim.SGD(groups, 0.1)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda step: 0.9**step, lambda step: 1])
    average = torch.optim.swa_utils.AveragedModel(model)
    scaler = torch.amp.GradScaler("cpu", enabled=kind == "scaler", growth_interval=3)
    job = attach(model, optimizer, schedulers=[scheduler], state=[average], num_microbatches=count)
    try:
        for epoch, rows, ends_step in batches_of(job, kind):
            if (factor := on_batch(job)) is None:
                continue
            job.track(row=rows.double().mean())
            scaler.scale(factor * model(epoch, rows) / count).backward()
            if ends_step:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                scheduler.step()
                average.update_parameters(model)
    except Killed:
        job.close()
        return None
    metrics = job.metrics()
    job.finish()
    return {**metrics, **model.state_dict(), **average.state_dict(), "lr": scheduler.get_last_lr()}


def go_on_with_equal_shares(ctx):
    """The job has waited for all nodes, but must not wait for lost ones."""
    ctx.clock.now = lambda: 0.0  # so that no node has a speed
    if ctx.elastic.is_main:
        ctx.elastic._session.protocol._admission.min_nodes = 1


def run_job(kind, strategy, faults):
    """Return the main node's result and its record. Each other node has one of `faults`."""
    with MemoryServer() as server:
        contexts = [server.create_context(min_nodes=1 + len(faults)) for _ in range(1 + len(faults))]

        def run(ctx, fault):
            def on_batch(job):
                if job.driver.dispatcher.shield.is_extra:
                    return 1
                go_on_with_equal_shares(ctx)
                if fault is None or job.step != fault.step:
                    return 1
                if fault.kind == "kill":
                    server.transports[ctx.elastic.id].is_connected = False
                    raise Killed
                return math.nan if fault.kind == "nan" else None

            def attach(*args, **options):
                return gt.attach(*args, strategy=strategy, ctx=ctx, checkpoint_every=0, **options)

            return train(kind, attach, on_batch)

        futures = [in_thread(lambda each=each: run(*each)) for each in zip(contexts, [None, *faults], strict=True)]
        main, *_ = results_of(futures)
    return main, contexts[0].elastic.record


def check(kind, strategy, faults):
    result, record = run_job(kind, strategy, faults)
    expected = train(kind, Unattached)
    torch.testing.assert_close(result["counts"], torch.ones_like(result["counts"]))
    assert (record.samples, record.dropped_samples) == (EPOCHS * SIZE, 0)
    expected["row"] = (SIZE - 1) / 2 if KINDS[kind] == 1 else (11.5 + 35.5 + 59.5 + 77.5) / 4  # the mean of the steps
    if strategy == LOOK_AHEAD:
        result, expected = ({name: each[name] for name in ("lr", "n_averaged", "row")} for each in (result, expected))
    torch.testing.assert_close(result, expected, rtol=1e-6, atol=1e-7)
    return [event.kind for event in record.events if event.kind != "joined"]


@pytest.mark.parametrize("strategy", ["ddp", LOOK_AHEAD])
@pytest.mark.parametrize("kind", KINDS)
def test_the_survivors_compute_the_shares_of_lost_nodes(kind, strategy, caplog):
    last_step = EPOCHS * math.ceil(SIZE / BATCH / KINDS[kind]) - 1
    assert check(kind, strategy, [Fault("kill", 1), Fault("kill", last_step)]) == ["failed", "failed"]
    assert "dropped" not in caplog.text


@pytest.mark.parametrize("strategy", ["ddp", LOOK_AHEAD])
@pytest.mark.parametrize("step", [4, 12, 13], ids=["within an epoch", "before its last step", "in that"])
@pytest.mark.parametrize("fault", ["kill", "nan", "skip"])
def test_the_main_node_computes_a_share_that_is_lost_rejected_or_skipped(fault, step, strategy):
    check("plain", strategy, [Fault(fault, step)])


def test_a_share_stays_owed_if_the_script_leaves_its_epoch_before_it_has_trained_on_it(monkeypatch):
    steps = []
    has_main_gone_on = threading.Event()  # if it notices the loss earlier, it repeats the step, and owes nothing

    def batches_until_void(job, kind):
        loader = job.shard(DataLoader(range(SIZE), BATCH))
        for epoch in job.epochs(EPOCHS):
            for rows in loader:
                shield = job.driver.dispatcher.shield
                if epoch == 0 and shield.is_void and not shield.is_extra:
                    steps.append(job.step)
                    break
                if job.is_main and job.step == 5:
                    has_main_gone_on.set()
                if not job.is_main and job.step == 4:
                    assert has_main_gone_on.wait(PATIENCE)
                yield epoch, rows, True

    monkeypatch.setitem(globals(), "batches_of", batches_until_void)
    result, record = run_job("plain", LOOK_AHEAD, [Fault("kill", 4)])
    trained = result["counts"].sum(0)  # the loop counts that share in its next epoch
    assert record.dropped_samples == 0
    [step] = steps
    torch.testing.assert_close(trained, 1 + (torch.arange(SIZE) < step * BATCH).double())


@pytest.mark.extended
@pytest.mark.parametrize("seed", seeds(25, in_ci=8))
def test_each_sample_is_trained_once_per_epoch_after_random_faults(seed):
    draw = random.Random(seed)
    kind = draw.choice(list(KINDS))
    num_steps = EPOCHS * math.ceil(SIZE / BATCH / KINDS[kind])
    kinds = ["kill", "skip"] if kind == "scaler" else ["kill", "nan", "skip"]  # a scaler takes a NaN for an overflow
    faults = [Fault(draw.choice(kinds), draw.randrange(1, num_steps)) for _ in range(2)]
    check(kind, draw.choice(["ddp", LOOK_AHEAD]), faults)


@pytest.mark.parametrize("strategy", ["ddp", LOOK_AHEAD])
def test_what_a_repeated_step_writes_before_backward_moves_once(strategy):
    def run(attach, on_step=lambda job: None):
        model = Model()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        counter = nn.Module()
        counter.register_buffer("value", torch.zeros(()))
        job = attach(model, optimizer, schedulers=[scheduler], state=[counter])
        loader = job.shard(DataLoader(range(SIZE), BATCH))
        optimizer.step()  # the scheduler would warn otherwise
        for epoch in job.epochs(EPOCHS):
            counter.value += 100 * epoch
            for rows in loader:
                if on_step(job) is Killed:
                    return job.close()
                counter.value += 1
                scheduler.step()
                optimizer.zero_grad()
                model(epoch, rows).backward()
                optimizer.step()
        job.finish()
        return counter.value.item(), scheduler.last_epoch, scheduler.get_last_lr()

    def run_node(ctx, fails_at):
        def on_step(job):
            if not job.driver.dispatcher.shield.is_extra:
                go_on_with_equal_shares(ctx)
                if job.step == fails_at:
                    server.transports[ctx.elastic.id].is_connected = False
                    return Killed

        return run(partial(gt.attach, strategy=strategy, ctx=ctx, checkpoint_every=0), on_step)

    with MemoryServer() as server:
        nodes = [(server.create_context(min_nodes=3), step) for step in (None, 4, SIZE // BATCH)]
        result, *_ = results_of([in_thread(partial(run_node, *each)) for each in nodes])
    assert result == run(Unattached)


def test_a_checkpoint_keeps_the_shares_that_are_still_owed():
    def run(ctx, server, saved=None):
        model = Model()
        optimizer = torch.optim.SGD(model.parameters(), BATCH)
        job = gt.attach(model, optimizer, strategy=LOOK_AHEAD, ctx=ctx, checkpoint_every=0)
        loader = job.shard(DataLoader(range(SIZE), BATCH))
        for part, state in zip((model, job), saved or (), strict=False):
            part.load_state_dict(state)
        for rows in loader:
            go_on_with_equal_shares(ctx)
            if job.step == 4 and ctx.elastic is server.nodes[-1] and not job.is_main:
                server.transports[ctx.elastic.id].is_connected = False
                return job.close()
            optimizer.zero_grad()
            model(0, rows).backward()
            optimizer.step()
            if job.step == 5 and saved is None:
                state = copy.deepcopy(job.state_dict())
                job.close()
                return model.state_dict(), state
        job.finish()
        return model.counts[0].tolist()

    with MemoryServer() as server:
        contexts = [server.create_context(min_nodes=3) for _ in range(3)]
        saved, *_ = results_of([in_thread(lambda c=c: run(c, server)) for c in contexts])
    assert saved[1]["job"]["lost_shares"]
    with MemoryServer() as server:
        assert run(server.create_context(), server, saved) == pytest.approx([1] * SIZE)


def test_with_local_steps_the_dropped_samples_are_counted():
    result, record = run_job("plain", "local_sgd:period=4", [Fault("kill", 6)])
    assert record.dropped_samples == (result["counts"] == 0).sum() > 0


@pytest.mark.parametrize("asks", [False, True])
def test_a_loop_with_single_samples_gets_help_or_is_told_how(asks, caplog):
    def run(ctx):
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with gt.attach(model, optimizer, strategy="ddp", ctx=ctx, num_microbatches=4, checkpoint_every=0) as job:
            for index, inputs in enumerate(job.shard(DataLoader(torch.ones(16, 1)))):
                model(inputs).mean().backward()
                if job.ends_step if asks else index % 4 == 3:
                    optimizer.step()
        return index + 1

    with MemoryServer() as server:
        contexts = [server.create_context(min_nodes=2) for _ in range(2)]
        num_batches, _ = results_of([in_thread(lambda c=c: run(c)) for c in contexts])
    assert (num_batches < 16) == asks
    assert caplog.text.count("if job.ends_step:") == (not asks)


@pytest.mark.parametrize(("local", "expected"), [(False, 0.0), (True, 0.5)])
def test_buffers_are_the_main_nodes_unless_each_node_has_its_own_data(local, expected):
    def run(ctx):
        model = nn.Linear(1, 1)
        model.register_buffer("statistic", torch.zeros(1))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with gt.attach(model, optimizer, strategy="ddp", ctx=ctx, checkpoint_every=0) as job:
            for inputs in job.shard(DataLoader(torch.ones(8, 1), 8), local=local):
                model.statistic.fill_(not job.is_main)
                model(inputs).mean().backward()
                optimizer.step()
        return model.statistic.item()

    with MemoryServer() as server:
        contexts = [server.create_context(min_nodes=2) for _ in range(2)]
        for future in [in_thread(lambda ctx=ctx: run(ctx)) for ctx in contexts]:
            assert future.result(PATIENCE) == expected


@pytest.mark.parametrize("strategy", ["ddp", LOOK_AHEAD])
@pytest.mark.parametrize("reason", ["step", "norm"])
def test_a_step_that_is_skipped_after_backward_drops_its_own_gradient(reason, strategy):
    def run(ctx):
        model = nn.Linear(12, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        with gt.attach(model, optimizer, strategy=strategy, ctx=ctx, checkpoint_every=0) as job:
            for step in job.steps(12, batch_size=4):
                optimizer.zero_grad()
                (model.weight[0, step] * (-50 if reason == "norm" and step == 5 else -1)).backward()
                norm = nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                if norm > 10 or (reason == "step" and step == 5):
                    continue
                optimizer.step()
        return model.weight[0].tolist()

    with MemoryServer() as server:
        contexts = [server.create_context(min_nodes=2) for _ in range(2)]
        for future in [in_thread(lambda ctx=ctx: run(ctx)) for ctx in contexts]:
            assert future.result(PATIENCE) == pytest.approx([0.5 * (step != 5) for step in range(12)], abs=1e-5)
