"""Hook-based strategies across the replicas of a sharded model."""

import pytest
import torch
from torch.distributed.fsdp import fully_shard

import geartrain as gt
from geartrain.checkpoint.files import latest_checkpoint
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.strategies.model_parallel.reference import Recipe, assert_all_close, mlp_recipe, residual_mlp
from tests.tiers import matrix_case, slow


def test_diloco_over_fsdp_equals_diloco_over_unsharded_replicas():
    recipe, diloco = Recipe.of("llama", steps=4, batch=4), gt.DiLoCo(period=2, outer_momentum=0.5)
    strategy = parse("parallel:dp_shard=2,replicate=diloco:period=2:outer_momentum=0.5")
    assert strategy == gt.Parallel(dp_shard=2, replicate=diloco) == parse(str(strategy))
    assert_all_close(recipe.train(strategy, 4), recipe.train(diloco, 2)[0])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("text", "axis"),
    [
        matrix_case(text, axis, in_ci=axis == axis_in_ci)
        for text, axis_in_ci in {
            "local_sgd:period=2": "pp",
            "dpsgd": "pp",
            "pipe_sgd": "dp_shard",
            "cocod_sgd:period=2": "dp_shard",
            "local_sgd:warmup=2": "dp_shard",
        }.items()
        for axis in ("dp_shard", "pp")
    ],
)
def test_elementwise_strategy_ignores_sharding(text, axis):
    recipe = mlp_recipe(residual_mlp, steps=4)
    assert_all_close(recipe.train(gt.Parallel(**{axis: 2}, replicate=parse(text)), 4), recipe.train(text, 2)[0])


@pytest.mark.extended
@pytest.mark.parametrize(
    "text",
    [
        "top_k:density=0.3",
        "qsgd",
        "powersgd",
        slow("ddp:codec=int8,error_feedback=true"),
        "gossipfl",
        "sparta:density=0.3",
        slow("streaming_diloco:period=2,fragments=2,delay=0"),
        "diloco:period=2,delay=1,codec=int8,block_size=4,error_feedback=true",
        slow("daso:period=2,codec=int8"),
    ],
)
def test_lossy_strategy_keeps_tensor_parallel_copies_equal(text):
    states = mlp_recipe(residual_mlp).train(gt.Parallel(tp=2, replicate=parse(text)), 4)
    assert_all_close(states, states[0])


class OptionalEmbedding(torch.nn.Module):
    """Adds an embedding to the samples whose token is not negative, and does not use it if there are none."""

    def __init__(self):
        super().__init__()
        self.embedding = torch.nn.Embedding(4, 6)
        self.blocks = residual_mlp(2)

    def forward(self, x, tokens):
        if (tokens >= 0).any():
            x = x + self.embedding(tokens.clamp(min=0)) * (tokens >= 0).unsqueeze(1)
        return self.blocks(x)


@pytest.mark.parametrize("text", ["ddp", "pipe_sgd", "local_sgd:warmup=9", "daso:period=2", "dpsgd"])
def test_zero_gradient_shard_is_not_taken_for_an_unused_parameter(text):
    """Only one replica uses the embedding, and only its first row, so the gradient of the second shard is zero."""
    inputs = torch.randn(12, 6, generator=torch.Generator().manual_seed(1))
    samples = list(zip(inputs, [-1, -1, 0, 0] * 3, strict=True))
    recipe = Recipe(OptionalEmbedding, samples, lambda model, pair: model(*pair).square().mean(), steps=3)

    def decaying_sgd(model):
        return torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.1)

    sharded = recipe.train(gt.Parallel(dp_shard=2, replicate=parse(text)), 4, optimizer=decaying_sgd)
    assert_all_close(sharded, recipe.train(text, 2, optimizer=decaying_sgd)[0])


@pytest.mark.extended
def test_replicas_that_differ_resume_exactly(tmp_path):
    def losses(steps, checkpoints):
        strategy, task = gt.Parallel(dp_shard=2, replicate=gt.DiLoCo(period=2)), mlp_recipe(residual_mlp).task()
        trainer = Trainer(strategy=strategy, task=task, steps=steps, batch=8, checkpoints=checkpoints)
        return [result.losses for result in SIMULATED.run(trainer, CLUSTER, workers=4).results]

    expected = losses(5, CheckpointConfig(folder=tmp_path, every=3))
    assert losses(5, CheckpointConfig(folder=tmp_path, resume=latest_checkpoint(tmp_path))) == expected


@pytest.mark.extended
@pytest.mark.parametrize(
    "text", [slow("diloco:period=2"), "diloco:period=2,delay=1,outer_optimizer=adam", "ddp", slow("pipe_sgd"), "dpsgd"]
)
def test_attach_to_fully_shard_equals_unsharded_replicas(text):
    def main(ctx):
        shards = ctx.num_workers // 2
        torch.manual_seed(ctx.rank // shards)
        model = residual_mlp(2, width=5)
        if shards > 1:
            mesh = ctx.mesh(("site", 2), ("shard", shards))["shard"]
            for module in (*model, model):
                fully_shard(module, mesh=mesh)
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=1e-3)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for batch in torch.randn(4, 8, 5, generator=torch.Generator().manual_seed(0)):
                optimizer.zero_grad()
                model(batch.chunk(ctx.num_workers)[ctx.rank]).square().mean().backward()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
        return {name: value.full_tensor() if shards > 1 else value for name, value in model.state_dict().items()}

    sharded, unsharded = (SIMULATED.run(main, CLUSTER, workers=workers).results for workers in (4, 2))
    assert_all_close(sharded, unsharded[0])
