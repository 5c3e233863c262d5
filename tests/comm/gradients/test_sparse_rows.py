"""Sparse gradients under `ddp`, against plain loops and PyTorch's DistributedDataParallel."""

import contextlib
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import NonFiniteLossError, StrategyError
from geartrain.simulator.cluster import InjectedFault
from geartrain.strategies import parse
from tests.trainer.loops import CLUSTER, run

TOKENS = torch.randint(12, (32, 2), generator=torch.Generator().manual_seed(0))
SIMULATED = {"workers": 3, "batch": 8, "steps": 4, "engine": "simulated", "cluster": "ethernet-10g"}


def table(sparse=True):
    torch.manual_seed(0)
    return nn.Embedding(20, 4, sparse=sparse)


def table_and_head(sparse=True):
    return nn.Sequential(table(sparse), nn.Linear(4, 2))


def sparse_adam(model):
    return torch.optim.SparseAdam(list(model.parameters()), lr=0.1)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def loss(model, batch):
    return model(batch[0]).square().mean()


def loss_with_penalty(model, batch):
    return loss(model, batch) + model[0].weight.square().mean()


def make_task(model, optimizer, loss=loss, **parts):
    data = TensorDataset(TOKENS)
    return gt.Task(model=model, train_data=data, loss=loss, optimizer=optimizer, shuffle=False, **parts)


def plain_loop(make_model, make_optimizer, loss=loss, max_grad_norm=None):
    model = make_model()
    optimizer = make_optimizer(model)
    for batch in TOKENS.split(8):
        optimizer.zero_grad()
        loss(model, [batch]).backward()
        if max_grad_norm:
            nn.utils.clip_grad_norm_(model.parameters(), max_grad_norm)
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize(
    ("strategy", "parts"),
    [
        ("ddp", (table, sparse_adam)),
        ("ddp:num_microbatches=2,exchange=ring", (table_and_head, sgd)),
        ("ddp:overlap=false", (table_and_head, lambda model: torch.optim.Adam(model.parameters()), loss_with_penalty)),
    ],
)
def test_task_equals_plain_loop(strategy, parts):
    result = gt.train(make_task(*parts), strategy=strategy, **SIMULATED)
    torch.testing.assert_close(result.model.state_dict(), plain_loop(*parts))


def test_clipping_equals_that_of_dense_gradients():
    result = gt.train(make_task(table_and_head, sgd, max_grad_norm=0.05), **SIMULATED)
    expected = plain_loop(partial(table_and_head, sparse=False), sgd, max_grad_norm=0.05)
    torch.testing.assert_close(result.model.state_dict(), expected)


@pytest.mark.parametrize(("strategy", "autocast"), [("ddp:codec=bf16", None), ("ddp", torch.float16)])
def test_16_bits_only_round(strategy, autocast):
    def small_loss(model, batch):  # does not overflow at the first loss scale
        return loss(model, batch).float() / 4

    result = gt.train(make_task(table_and_head, sgd, small_loss, autocast=autocast), strategy=strategy, **SIMULATED)
    expected = plain_loop(table_and_head, sgd, small_loss)
    torch.testing.assert_close(result.model.state_dict(), expected, rtol=0, atol=3e-4)


@pytest.mark.extended
@pytest.mark.parametrize("parts", [(table, sparse_adam), (table_and_head, sgd)])
def test_resumes_with_other_workers(parts, tmp_path):
    gt.train(make_task(*parts), out=tmp_path, checkpoint_every=2, **SIMULATED | {"steps": 2, "workers": 2})
    result = gt.train(make_task(*parts), out=tmp_path, resume=True, **SIMULATED)
    assert result.resumed_from == 2
    torch.testing.assert_close(result.model.state_dict(), plain_loop(*parts))


def test_mean_is_over_the_remaining_members():
    cluster = CLUSTER.model_copy(update={"events": (InjectedFault(at=1e-9, node=1, action="dies"),)})
    sparse = gt.train(make_task(table_and_head, sgd), **SIMULATED | {"cluster": cluster})
    dense = gt.train(make_task(partial(table_and_head, sparse=False), sgd), **SIMULATED | {"cluster": cluster})
    assert list(sparse.nodes.lost_workers) == [1]
    torch.testing.assert_close(sparse.model.state_dict(), dense.model.state_dict())


def test_state_for_a_worker_that_rejoins_is_dense_and_complete():
    def main(ctx):
        workers = [parse("ddp").bind(ctx, make_task(table, sgd)) for _ in range(2)]
        batches = make_task(table, sgd).batches(ctx.rank, 2, 8, 0)
        workers[0].step(batches)
        shared = workers[0].step_hooks.shared_state_dict()
        assert not any(value.is_sparse for value in shared["optimizer"]["state"][0].values())
        workers[1].step_hooks.load_shared_state_dict(shared)
        momenta = [worker.optimizer_step.optimizer.state[worker.model.weight]["momentum_buffer"] for worker in workers]
        assert momenta[0].values().any() and torch.equal(momenta[0].to_dense(), momenta[1].to_dense())

    run(main)


def test_nonfinite_loss_stops_all_workers():
    def nan_on_one_worker(model, batch):
        return loss(model, batch) + (torch.nan if torch.equal(batch[0], TOKENS[8:11]) else 0)

    with pytest.raises(NonFiniteLossError, match="worker 0"):
        gt.train(make_task(table, sparse_adam, nan_on_one_worker), **SIMULATED)


def own_loop(ctx, make_model, make_optimizer, wraps):
    model = make_model()
    optimizer = make_optimizer(model)
    forward = DistributedDataParallel(model, process_group=ctx.workers) if wraps else model
    with contextlib.nullcontext() if wraps else gt.attach(model, optimizer, strategy=parse("ddp"), ctx=ctx):
        for batch in TOKENS.split(8):
            optimizer.zero_grad()
            loss(forward, [batch.chunk(2)[ctx.rank]]).backward()
            optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def with_and_without_wrapper(ctx):
    recipes = [(table, sparse_adam), (table_and_head, sgd)]
    return [[own_loop(ctx, *recipe, wraps) for wraps in (False, True)] for recipe in recipes]


def test_attach_equals_pytorch_ddp():
    first, second = run(with_and_without_wrapper)
    assert first == second
    for ours, theirs in first:
        assert ours == pytest.approx(theirs, abs=1e-6)


def test_traffic_does_not_grow_with_the_table():
    def sent(rows):
        result = gt.train(make_task(lambda: nn.Embedding(rows, 4, sparse=True), sparse_adam), **SIMULATED)
        return result.traffic.bytes_sent_per_rank

    assert 0 < sent(12) == sent(10_000) < 1000


def test_gradient_is_the_mean_of_the_touched_rows():
    def main(ctx):
        model = nn.ModuleList([table(), table()])
        with gt.attach(model, sparse_adam(model), strategy=parse("ddp"), ctx=ctx, skip_unused=True):
            model[0](torch.tensor([[1, 1, 1, 5], [5]][ctx.rank]))[:, 0].sum().backward()
        gradient = model[0].weight.grad
        return gradient.indices().tolist(), gradient.values()[:, 0].tolist(), model[1].weight.grad

    assert run(main) == [([[1, 5]], [1.5, 1.0], None)] * 2


@pytest.mark.parametrize("strategy", ["ddp:codec=int8", "ddp:aggregator=median", "ddp:delay=1", "powersgd"])
def test_attach_refuses_other_codecs(strategy):
    def main(ctx):
        model = table()
        with (
            pytest.raises(StrategyError, match="sparse=False"),
            gt.attach(model, sgd(model), strategy=parse(strategy), ctx=ctx),
        ):
            pass

    run(main)
