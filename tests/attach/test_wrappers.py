"""Tests that `attach` rejects models and optimizers that already synchronize, and accepts others."""

import gc

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import geartrain
from geartrain.attach.wrappers.detection import check_model_not_distributed
from geartrain.common.errors import RunError, StrategyError
from geartrain.strategies import parse
from tests.trainer.loops import rank_inputs, run


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 1))


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def run_attached_steps(ctx, given, called, optimizer=None, strategy="diloco:period=2", between=lambda model: None):
    optimizer = optimizer or sgd(given)
    with geartrain.attach(given, optimizer, strategy=parse(strategy), ctx=ctx):
        for _ in range(2):
            optimizer.zero_grad()
            called(rank_inputs(ctx)).square().sum().backward()
            between(given)
            optimizer.step()


def ddp(model):
    return DistributedDataParallel(model), None


def ddp_around(model):
    return model, DistributedDataParallel(model)


def ddp_around_the_parent(model):
    return model, DistributedDataParallel(nn.Sequential(nn.Linear(3, 3), model))


def ddp_inside(model):
    model[0] = DistributedDataParallel(model[0])
    return model, None


def sharded(model):
    return fully_shard(model), None


def sharded_inside(model):
    fully_shard(model[0])
    return model, None


def sharded_with_its_parent(model):
    return model, fully_shard(nn.Sequential(model))


class CustomWrapper(nn.Module):
    """A wrapper that holds the parameters' `AccumulateGrad` nodes, as third-party libraries do to hook them."""

    def __init__(self, model):
        super().__init__()
        self.model = model
        self.nodes = [torch.autograd.graph.get_gradient_edge(p).node for p in model.parameters()]

    def forward(self, inputs):
        return self.model(inputs)


def own_wrapper_around(model):
    return model, CustomWrapper(model)


@pytest.mark.parametrize(
    ("wrap", "named"),
    [
        (ddp, "DistributedDataParallel around the model"),
        (ddp_around, "DistributedDataParallel around the model"),
        (ddp_around_the_parent, "DistributedDataParallel around the model"),
        (ddp_inside, "DistributedDataParallel in the submodule '0'"),
        (sharded, "fully_shard around the model"),
        (sharded_inside, "fully_shard in the submodule '0'"),
        (sharded_with_its_parent, "FSDP around the model"),
        (own_wrapper_around, "CustomWrapper around the model"),
    ],
)
def test_already_wrapped_model_raises(wrap, named):
    def main(ctx):
        given, called = wrap(net())
        run_attached_steps(ctx, given, called or given)

    with pytest.raises(StrategyError, match=f"{named} already"):
        run(main)


def test_wrapping_inside_block_raises():
    def main(ctx):
        model = net()
        with geartrain.attach(model, sgd(model), strategy=parse("ddp"), ctx=ctx):
            nn.Sequential(model)  # not a parallel wrapper
            DistributedDataParallel(model)

    with pytest.raises(StrategyError, match="DistributedDataParallel around an attached model"):
        run(main)


def test_sharding_inside_block_raises():
    def main(ctx):
        model = net()
        run_attached_steps(ctx, model, lambda inputs: fully_shard(model)(inputs))

    with pytest.raises(RunError, match=r"0.weight, 0.bias, 2.weight .*trainable"):
        run(main)


def test_discarded_wrapper_is_ignored():
    def main(ctx):
        model = net()
        wrapped = DistributedDataParallel(model)
        with pytest.raises(StrategyError):
            check_model_not_distributed(model)
        del wrapped
        gc.collect()
        loss = model(rank_inputs(ctx)).sum()  # a live graph also holds the AccumulateGrad nodes
        run_attached_steps(ctx, model, model)
        return loss.item()

    assert len(run(main)) == 2


class AllReducingSGD(torch.optim.SGD):
    """Averages gradients in its step, over the default group."""

    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                dist.all_reduce(parameter.grad)
        return super().step(closure)


@pytest.mark.filterwarnings("ignore:.torch.jit:DeprecationWarning")
def test_communicating_optimizers_raise():
    from torch.distributed import optim
    from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

    def zero(model):
        return optim.ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)

    def averaging(model):
        return optim.PostLocalSGDOptimizer(sgd(model), PeriodicModelAverager(period=4))

    def talking(model):
        return AllReducingSGD(model.parameters(), lr=0.1)

    for make, error in ((zero, StrategyError), (averaging, StrategyError), (talking, RunError)):

        def main(ctx, make=make):
            model = net()
            run_attached_steps(ctx, model, model, make(model))

        with pytest.raises(error, match="plain optimizer"):
            run(main)


def test_manual_gradient_all_reduce_raises():
    def average(model):
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)
            parameter.grad /= 2

    def main(ctx):
        model = net()
        run_attached_steps(ctx, model, model, between=average)

    with pytest.raises(RunError, match="loop's all-reduce"):
        run(main)


def test_unrelated_collectives_before_step_are_allowed():
    def log(model):
        dist.all_reduce(torch.ones(1))
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)

    def main(ctx):
        for strategy in ("diloco:period=2", "ddp"):
            model = net()
            run_attached_steps(ctx, model, model, strategy=strategy, between=log)

    run(main)
