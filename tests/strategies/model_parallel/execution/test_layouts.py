"""Parallel layouts must train like a plain loop."""

import random
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.checkpoint.files import latest_checkpoint
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.common.errors import StrategyError
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import CLUSTER
from tests.strategies.model_parallel.reference import Recipe, assert_all_close, mlp_recipe, residual_mlp
from tests.tiers import seeds, slow


def random_layout(rng, *, experts):
    """Return a valid strategy for a model with four layers and four heads, and its number of ranks."""
    degrees = dict.fromkeys(["dp_replicate", "dp_shard", "tp", "pp", "cp"], 1)
    factors = rng.choice([(2,), (2, 2), (2, 2), (3, 2), (2, 2, 2), (2, 2, 2)])
    ep = degrees["dp_shard"] = 2 if experts and rng.random() < 0.75 else 1
    for factor in factors[:-1] if ep > 1 else factors:
        axes = ["dp_replicate", "dp_shard", "dp_shard", "pp", *(["tp", "cp"] if factor == 2 else [])]
        degrees[rng.choice([axis for axis in axes if degrees[axis] <= 2])] *= factor
    workers = torch.tensor(factors).prod().item()
    schedules = ["1f1b", "gpipe", "zero_bubble", *(["interleaved"] if degrees["pp"] == 2 else [])]
    schedule = rng.choice(schedules) if degrees["pp"] > 1 else "1f1b"

    def subset(axes):
        return [axis for axis in axes if rng.random() < 0.7]

    def block_options():
        sharded = subset(["dp_replicate", "dp_shard", "cp"])
        return {
            "optim_shard": sharded,
            "param_shard": subset(sharded),
            "grad_shard": subset(sharded),
            "reshard_after_forward": rng.random() < 0.7,
            "activation_checkpoint": rng.choice(["none", "full", "none" if schedule == "zero_bubble" else "selective"]),
            "cpu_offload": rng.random() < 0.2,
        }

    without_tp = {"tensor": "off"} if degrees["tp"] == 2 and 3 not in factors and rng.random() < 0.5 else {}
    strategy = gt.Parallel(
        **degrees,
        **block_options(),
        ep=ep,
        sequence_parallel=degrees["tp"] > 1 and rng.random() < 0.5,
        vocab_parallel=degrees["tp"] > 1 and rng.random() < 0.5,
        schedule=schedule,
        virtual_stages=2 if schedule == "interleaved" else 1,
        num_microbatches=degrees["pp"] if degrees["pp"] > 1 else rng.choice([1, 2]),
        prefetch=rng.choice([1, 2]),
        overrides={"model.layers.1": {**block_options(), **without_tp}} if rng.random() < 0.4 else None,
        rank_order=rng.sample(range(workers), workers) if rng.random() < 0.4 else None,
    )
    return strategy, workers


@pytest.mark.extended
@pytest.mark.parametrize("seed", seeds(16, in_ci=2))
def test_random_layout_matches_plain_loop(seed):
    rng, name = random.Random(seed), "mixtral" if seed % 2 else "llama"
    strategy, workers = random_layout(rng, experts=name == "mixtral")
    print(name, strategy)
    assert parse(str(strategy)) == strategy
    options = {"num_hidden_layers": 4, "num_key_value_heads": 4, "tie_word_embeddings": rng.random() < 0.5}
    Recipe.of(name, **options).check(strategy, workers)


@pytest.mark.extended
@pytest.mark.parametrize("schedule", ["gpipe", "zero_bubble", "interleaved,virtual_stages=2"])
def test_offloaded_pipeline_accumulates_over_rounds(schedule):
    text = f"parallel:pp=2,cpu_offload=true,num_microbatches=4,pipeline_rounds=2,schedule={schedule}"
    mlp_recipe(residual_mlp).check(text, 2)


@pytest.mark.extended
def test_context_parallelism_across_pipeline_stages():
    Recipe.of("llama", batch=2).check("parallel:pp=2,cp=2,split_points=model.layers.1", 4)


LAYOUTS = [
    "parallel:num_microbatches=2,param_dtype=fp32,activation_checkpoint=full",
    "fsdp:num_microbatches=2",
    "hsdp:dp_shard=2",
    "zero1:num_microbatches=2",
    "zero2:num_microbatches=2,activation_checkpoint=selective",
    "zero3:tp=2",
    "tensor_parallel:tp=2",
    "pipeline:pp=2,fsdp=true,schedule=zero_bubble,activation_checkpoint=full",
    "pipeline:pp=2,fsdp=true,schedule=interleaved,virtual_stages=2",
    "megatron:pp=2",
    "parallel:pp=2,tp=2,num_microbatches=3,rank_order=2+1+3+0",
    "parallel:dp_shard=2,optim_shard=dp_replicate+dp_shard,num_microbatches=2",
    "parallel:dp_shard=2,replicate=ddp",
    "parallel:dp_shard=2,weight_slices=4,num_microbatches=2,activation_checkpoint=full,overrides=1-2.up:shard=off",
]


@pytest.mark.extended
@pytest.mark.parametrize("text", LAYOUTS)
def test_layout_matches_plain_loop(text):
    mlp_recipe(residual_mlp).check(text, 4)


@dataclass(frozen=True)
class InTurn:
    mains: list[Any]

    def __call__(self, ctx):
        return [main(ctx) for main in self.mains]


REAL_LAYOUTS_IN_CI = [
    "hsdp:dp_shard=2",
    "zero3:tp=2",
    "pipeline:pp=2,fsdp=true,schedule=zero_bubble,activation_checkpoint=full",
]
"""Together, these have each axis that the `LAYOUTS` have."""


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.parametrize("layouts", [REAL_LAYOUTS_IN_CI, slow(LAYOUTS)], ids=["each axis", "all"])
def test_real_processes_match_plain_loop(layouts):
    recipe = mlp_recipe(residual_mlp)
    for states in real_engine().run(InTurn([recipe.main(text, 4) for text in layouts]), CLUSTER, workers=4).results:
        assert_all_close(states, recipe.plain().state_dict())


class Irregular(nn.Module):
    """Has scalar, frozen, tied and unused parameters, a skip connection, and reads a weight outside its block."""

    def __init__(self):
        super().__init__()
        self.first, self.layers, self.last = nn.Linear(6, 6), residual_mlp(), nn.Linear(6, 6)
        self.scale, self.uncalled, self.dropped = nn.Parameter(torch.tensor(0.5)), nn.Linear(6, 1), nn.Linear(6, 6)
        self.layers[1].unused = nn.Parameter(torch.ones(3, 3))
        self.layers[2].up.requires_grad_(False)
        self.layers[3].up.weight = self.layers[0].up.weight

    def forward(self, x):
        skip = self.first(x) * self.scale
        x = self.last(self.layers(skip)[:, None]).relu_()[:, 0]
        self.dropped(x)
        return (x + skip) @ self.first.weight


@pytest.mark.extended
@pytest.mark.parametrize(
    "text",
    [
        "parallel",
        "fsdp",
        "zero1:num_microbatches=2",
        slow("pipeline"),
        "pipeline:pp=2,fsdp=true",
        "tensor_parallel:tp=2",
    ],
)
def test_irregular_parameters(text):
    mlp_recipe(Irregular).check(text, 4)


class Routed(nn.Module):
    """Sends each sample through only some of its layers, so that ranks skip different ones."""

    def __init__(self):
        super().__init__()
        self.first, self.layers = nn.Linear(6, 6), residual_mlp(6)

    def forward(self, x):
        hidden = self.first(x)
        for layer, chosen in zip(self.layers, x.T > 0, strict=True):
            if chosen.any():
                hidden = torch.where(chosen[:, None], layer(hidden), hidden)
        return hidden


@pytest.mark.parametrize(
    "text", ["parallel:num_microbatches=2", "fsdp", "hsdp:dp_shard=2,num_microbatches=2", "zero1:num_microbatches=2"]
)
def test_ranks_may_skip_different_blocks(text):
    mlp_recipe(Routed).check(text, 4)


def test_pipeline_rejects_varying_blocks():
    with pytest.raises(StrategyError, match="varies between batches"):
        mlp_recipe(Routed).train("pipeline", 2)


@pytest.mark.skipif(torch.__version__ < "2.13", reason="older releases need as many micro-batches as stages")
def test_recomputation_updates_batch_norm_once():
    class Normalized(nn.Sequential):
        def forward(self, x):
            return super().forward(x).tanh()

    recipe = mlp_recipe(lambda: nn.Sequential(*(Normalized(nn.Linear(6, 6), nn.BatchNorm1d(6)) for _ in range(2))))
    recipe.check("pipeline:num_microbatches=1,activation_checkpoint=full", 2)


@pytest.mark.extended
@pytest.mark.parametrize(
    "text",
    [
        "fsdp:param_dtype=bf16",
        slow("hsdp:dp_shard=2,reduce_dtype=bf16"),
        "parallel:pp=2,param_dtype=bf16",
        "parallel:param_dtype=bf16,reduce_dtype=bf16",
    ],
)
def test_mixed_precision_keeps_master_weights_close(text):
    recipe = mlp_recipe(Irregular)
    state, expected = recipe.train(text, 4)[0], recipe.plain().state_dict()
    assert {value.dtype for value in state.values()} == {torch.float32}
    assert 1e-6 < torch.cat([(state[name] - expected[name]).flatten() for name in state]).abs().mean() < 3e-4


@pytest.mark.extended
def test_checkpoint_resumes_under_other_layouts(tmp_path):
    recipe = mlp_recipe(Irregular, steps=5)
    task = recipe.task(eval_data=recipe.samples)
    runs = [("fsdp:tp=2", 4), ("pipeline:pp=2,fsdp=true", 4), ("ddp", 2), ("zero1", 3), ("pipeline:tp=2", 4)]
    for steps, (text, workers) in enumerate(runs, start=1):
        strategy = resolve_with_costs(parse(text), None, Placement(CLUSTER, workers), recipe.batch)
        checkpoints = CheckpointConfig(
            folder=tmp_path, every=1, resume=latest_checkpoint(tmp_path) if steps > 1 else None
        )
        trainer = Trainer(strategy=strategy, task=task, steps=steps, batch=recipe.batch, checkpoints=checkpoints)
        result = SIMULATED.run(trainer, CLUSTER, workers=workers).results[0]
        assert result.resumed_from_step == (steps - 1 or None)
    expected = recipe.loss(recipe.plain(), recipe.collate(recipe.samples))
    assert result.metrics["loss"] == pytest.approx(expected.item(), rel=1e-6)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("dp_shard=4,tp=4", r"needs 16 worker\(s\), but there are 8.\n  nearest valid layouts: dp_shard=4,tp=2"),
        ("dp_shard=2,ep=4", "ep=4 must divide dp_shard=2"),
        ("dp_shard=2,optim_shard=off", "add dp_shard to optim_shard"),
        ("rank_order=1+0", "each rank from 0 to 7"),
        ("overrides=0:cpu_offload=yes", "give true or false"),
        ("overrides=head:cpu_offload=true", "applies to no block"),
        ("pp=2,split_points=head", "must be, in order, among 1, 2, 3"),
        ("replicate=parameter_server", "cannot run on shards"),
        ("param_dtype=fp16", "needs loss scaling"),
    ],
)
def test_impossible_layout_is_rejected_before_the_start(options, message):
    with pytest.raises(StrategyError, match=message):
        parse(f"parallel:{options}").check_task(mlp_recipe(residual_mlp).task(), 8)


def test_optimizer_that_needs_whole_tensors_is_rejected_on_shards():
    task = mlp_recipe(residual_mlp).task(optimizer=lambda model: torch.optim.Adafactor(model.parameters()))
    gt.Pipeline().check_task(task, 2)
    with pytest.raises(StrategyError, match="Adafactor does not update element by element"):
        gt.FSDP().check_task(task, 2)
