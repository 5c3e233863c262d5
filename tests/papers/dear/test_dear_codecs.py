"""DeAR with a codec or an aggregator."""

import pytest
import torch

import geartrain as gt
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.conformance.harness import CLUSTER, train
from tests.conformance.tasks import CurveFitTask

# With one group, or without blocks, `ddp` rounds the same values together.
OPTIONS = [
    "bucket_size=none,codec=int4,block_size=4,error_feedback=true",
    "bucket_size=1B,codec=bf16,aggregator=median",
]


@pytest.mark.parametrize("options", OPTIONS)
def test_gives_the_weights_of_ddp(options):
    expected = train(SimulatedEngine(), parse(f"ddp:exchange=all_to_all,{options}"), CurveFitTask(), 3, steps=4)
    for result in train(SimulatedEngine(), parse(f"dear:{options}"), CurveFitTask(), 3, steps=4):
        torch.testing.assert_close(result["weights"], expected[0]["weights"])


@pytest.mark.parametrize("options", OPTIONS)
def test_gives_the_weights_of_ddp_in_a_users_loop(options):
    def main(ctx, text):
        task = CurveFitTask()
        model = task.build_model(0)
        batches = task.batches(ctx.rank, 3, 9, seed=3)
        optimizer = task.build_optimizer(model)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for _ in range(4):
                optimizer.zero_grad()
                task.batch_loss(model, batches.take()).backward()
                optimizer.step()
        return [parameter.detach() for parameter in model.parameters()]

    def weights(text):
        return SimulatedEngine().run(lambda ctx: main(ctx, text), CLUSTER, workers=3).results

    torch.testing.assert_close(weights(f"dear:{options}"), weights(f"ddp:exchange=all_to_all,{options}"))


@pytest.mark.parametrize(
    ("options", "reason"),
    [("codec=top_k", "blocks"), ("codec=int8,exchange=ring", "all-to-all"), ("density=0.1", "density")],
)
def test_what_cannot_be_split_in_two_halves_is_refused(options, reason):
    with pytest.raises(gt.GeartrainError, match=reason):
        parse(f"dear:{options}")
