"""Tests that an attached loop produces the same weights as DDP and leaves no hooks behind."""

import threading
from collections import defaultdict
from dataclasses import replace

import pytest
import torch
import torch.distributed as dist
from torch import nn

import geartrain
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.simulated.process_group import SimulatedGroup
from geartrain.strategies import STRATEGY_REGISTRY, parse
from tests.conformance.harness import train
from tests.conformance.tasks import CurveFitTask
from tests.trainer.loops import BUCKETS, CLUSTER, Net, UserLoop, batch_fraction, data, run, uneven


def assert_equal(left, right):
    for name in ("weights", "buffers"):
        assert all(torch.equal(a, b) for a, b in zip(left[name], right[name], strict=True)), name


def reference(train, workers):
    """Train in one process by summing the workers' gradients by hand."""
    torch.manual_seed(0)
    model = Net()
    optimizer = train.optimizer(model)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    trained = [p for p in model.parameters() if p.requires_grad]
    for step in range(train.steps):
        total = [None] * len(trained)
        for rank in range(workers):
            inputs, targets = data(rank, step, 3 + rank if train.weighted else 4)
            loss = nn.functional.mse_loss(model(inputs, train.uses_optional_layer(rank, step)), targets)
            weight = batch_fraction(rank, workers) if train.weighted else 1 / workers
            for index, gradient in enumerate(torch.autograd.grad(loss, trained, allow_unused=True)):
                if gradient is not None:
                    total[index] = gradient * weight + (0 if total[index] is None else total[index])
        for parameter, gradient in zip(trained, total, strict=True):
            parameter.grad = gradient
        optimizer.step()
        scheduler.step()
    return {"weights": [p.detach() for p in model.parameters()], "buffers": list(model.buffers())}


LOOPS = {
    "one bucket": UserLoop(),
    "buckets": UserLoop(BUCKETS),
    "after backward": UserLoop("ddp:overlap=false,bucket_size=64B"),
    "own ring": UserLoop("ddp:bucket_size=64B,exchange=ring"),
    "clipping": UserLoop(BUCKETS, clip=0.05),
    "accumulation": UserLoop(BUCKETS, num_microbatches=3, clip=0.05),
    "gradients kept": UserLoop(BUCKETS, num_microbatches=2, keep_grads=True, clip=0.05),
    "adam": UserLoop(BUCKETS, adam=True),
    "unused parameters skipped": UserLoop(BUCKETS, uses_optional_layer=uneven, skip_unused=True, clip=0.05),
    "autocast": UserLoop(BUCKETS, autocast=True, clip=0.05),
    "bf16 parameters": UserLoop(BUCKETS, dtype=torch.bfloat16),
}


@pytest.mark.parametrize("name", LOOPS)
def test_weights_match_ddp(name):
    train = LOOPS[name]
    ours, ddp = run(train), run(replace(train, strategy="torch-ddp"))
    for result in ours:
        assert_equal(result, ddp[0])
        assert result["norms"] == ddp[0]["norms"]  # what clipping saw
        assert result["rates"] == ddp[0]["rates"]
        assert result["names"] and result["state"] == ["param_groups", "state"]
        assert result["hooks"] == 0
    assert all(weight.dtype == train.dtype for weight in ours[0]["weights"])


def test_three_workers_match_ddp_within_rounding():
    """Results are not bitwise equal: DDP scales by 1/3 before summing, and its buckets and summation order differ."""
    ours, ddp = run(UserLoop(BUCKETS, clip=1.0), 3), run(UserLoop("torch-ddp", clip=1.0), 3)
    for result in ours:
        assert_equal(result, ours[0])
        torch.testing.assert_close(result["weights"], ddp[0]["weights"], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("strategy", [BUCKETS, "ddp", "ddp:bucket_size=64B,exchange=ring"])
@pytest.mark.parametrize("clip", [None, 1e9])
def test_parameters_unused_on_some_workers_match_reference(strategy, clip):
    train = UserLoop(strategy, uses_optional_layer=uneven, clip=clip)
    first, second = run(train)
    assert_equal(first, second)
    assert first["norms"] == second["norms"]
    assert_equal(first, reference(train, 2))


def test_uneven_local_batches_match_reference():
    train = UserLoop(BUCKETS, weighted=True)
    first, second = run(train)
    assert_equal(first, second)
    torch.testing.assert_close(first["weights"], reference(train, 2)["weights"], rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("strategy", ["single", "ddp"])
def test_single_worker_matches_plain_loop(strategy):
    train = UserLoop(strategy, uses_optional_layer=uneven, adam=True, num_microbatches=2)
    assert_equal(run(train, 1)[0], run(replace(train, strategy="none"), 1)[0])


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.xdist_group("processes")
def test_real_engine_matches_ddp_and_simulator():
    def real(main):
        return RealEngineAdapter(RealEngine("cpu")).run(main, CLUSTER, workers=2).results

    train = UserLoop(BUCKETS, clip=0.05, num_microbatches=2)
    ours, ddp, simulated = real(train), real(replace(train, strategy="torch-ddp")), run(train)
    uneven_real, uneven_simulated = real(LOOPS["own ring"]), run(LOOPS["own ring"])
    for rank in range(2):
        assert_equal(ours[rank], ddp[rank])
        assert_equal(ours[rank], simulated[rank])
        assert ours[rank]["norms"] == ddp[rank]["norms"] and ours[rank]["hooks"] == 0
        assert_equal(uneven_real[rank], uneven_simulated[rank])


@pytest.fixture
def messages(monkeypatch):
    """Record, per group, pair of ranks and tag, the sequence of send/recv batches that each of the two posts."""
    found, batch = defaultdict(lambda: defaultdict(list)), threading.local()
    begin_batch = dist.batch_isend_irecv

    def begin(ops):
        batch.kinds = defaultdict(set)
        try:
            return begin_batch(ops)
        finally:
            batch.kinds = None

    def watched(kind, post):
        def posting(group, tensor, other, tag):
            order = found[id(group.group_state), frozenset({group.group_rank, other}), tag][group.group_rank]
            kinds = getattr(batch, "kinds", None)
            together = set() if kinds is None else kinds[other]
            if not together:
                order.append(together)
            together.add(kind)
            return post(group, tensor, other, tag)

        return posting

    monkeypatch.setattr(dist, "batch_isend_irecv", begin)
    for kind in ("send", "recv"):
        monkeypatch.setattr(SimulatedGroup, f"post_{kind}", watched(kind, getattr(SimulatedGroup, f"post_{kind}")))
    return found


ATTACHABLE = [name for name, entry in STRATEGY_REGISTRY.items() if entry.kind().requirements.attachable]


@pytest.mark.extended
@pytest.mark.parametrize("name", [*ATTACHABLE, "dpsgd:order=adapt_then_combine"])
def test_attached_loop_matches_task_worker(name, messages):
    """Also checks NCCL's ordering rule: both peers post matching sends and receives in the same order or batch."""
    # Without these options, the weights depend on timing.
    strategy = parse({"pc_asgd": "pc_asgd:delay=0", "auto": "auto:exact=true"}.get(name, name))
    task, workers = CurveFitTask(), 1 if name == "single" else 2

    def main(ctx):
        model = task.build_model(ctx.seed)
        optimizer = task.build_optimizer(model)
        batches = task.batches(ctx.rank, workers, 8, seed=3)
        with geartrain.attach(model, optimizer, strategy=strategy, ctx=ctx):
            for _ in range(5 if name == "pipe_sgd" else 4):  # a task applies its late gradient without a fifth step
                step(model, optimizer, batches.take())
        return list(model.parameters())

    def step(model, optimizer, batch):
        def closure():
            optimizer.zero_grad()
            loss = task.batch_loss(model, batch)
            loss.backward()
            return loss

        if strategy.requirements.closure:
            optimizer.step(closure)
        else:
            closure()
            optimizer.step()

    expected = train(SimulatedEngine(), strategy, task, workers)[0]["weights"]
    for weights in run(main, workers):
        assert all(torch.equal(a, b) for a, b in zip(weights, expected, strict=True))
    other = {"send": "recv", "recv": "send"}
    for orders in messages.values():
        mine, theirs = orders.values()
        assert mine == [{other[kind] for kind in together} for together in theirs]
