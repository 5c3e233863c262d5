"""The options that several strategies share must be accepted by all of them, and must work."""

import copy
from dataclasses import fields

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.cli.strategy_description import describe_strategy
from geartrain.common.errors import StrategyError
from geartrain.core.options.fields import OptionGroup
from geartrain.strategies import STRATEGY_REGISTRY, options, parse
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.strategies.model_parallel.reference import mlp_recipe, residual_mlp

PRESETS = ["pipeline:pp=2", "tensor_parallel:tp=2", "megatron:pp=2"]
WORKLOAD = "gpt2:num_layers=2,seq_len=64,dtype=fp32"


def predict(strategy):
    return gt.Run(workload=WORKLOAD, cluster="dgx-a100", workers=2, batch=8, strategy=strategy).predict()


@pytest.mark.parametrize("group", OptionGroup.__subclasses__())
def test_strategies_inherit_the_description_of_a_shared_option(group):
    users = [entry.kind for entry in STRATEGY_REGISTRY.values() if issubclass(entry.kind, group)]
    assert len(users) > 1
    for field in fields(group):
        # The density of `sparta` selects its weights, and is no setting of its codec.
        heirs = [kind for kind in users if (kind.name, field.name) != ("sparta", "density")]
        (meaning,) = {describe_strategy(kind())["options"][field.name]["meaning"] for kind in heirs}
        assert meaning and meaning in " ".join(" ".join(base.__doc__ for base in group.__mro__).split())


def test_own_options_are_printed_before_shared_ones():
    strategy = gt.FSDP(activation_checkpoint="full", num_microbatches=2, dp_shard=4)
    assert isinstance(strategy, options.CheckpointOptions)
    assert str(strategy) == "fsdp:dp_shard=4,num_microbatches=2,activation_checkpoint=full"


@pytest.mark.parametrize("preset", PRESETS)
def test_presets_predict_offloading_and_mixed_precision(preset):
    plain = predict(preset)
    assert predict(f"{preset},cpu_offload=true").memory[0].total < plain.memory[0].total
    assert predict(f"{preset},param_dtype=bf16").step_time < plain.step_time


@pytest.mark.extended
@pytest.mark.parametrize("preset", PRESETS)
def test_presets_train_with_offloading_and_mixed_precision(preset):
    recipe = mlp_recipe(residual_mlp)
    recipe.check(f"{preset},cpu_offload=true", 2)
    expected = recipe.plain().state_dict()
    rounded = recipe.train(f"{preset},param_dtype=bf16", 2, optimizer=lambda model: torch.optim.SGD(model.parameters()))
    exact = recipe.train(preset, 2, optimizer=lambda model: torch.optim.SGD(model.parameters()))
    torch.testing.assert_close(rounded[0], exact[0], rtol=0, atol=1e-4)
    assert any(not rounded[0][name].equal(exact[0][name]) for name in expected)


class NoisyBlock(nn.Module):
    """Has the two kinds of state that recomputation must not advance twice: a random stream and buffers."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Dropout(0.3), nn.Linear(6, 6))
        self.calls = []

    def forward(self, x):
        self.calls.append(torch.is_grad_enabled())
        return x + self.layers(x)


def noisy_model():
    return nn.Sequential(NoisyBlock(), NoisyBlock())


@pytest.mark.parametrize(("name", "workers"), [("ddp", 2), ("single", 1)])
@pytest.mark.parametrize("mode", ["full", "selective"])
def test_checkpointing_without_sharding_changes_no_weight(name, workers, mode):
    recipe = mlp_recipe(noisy_model)
    checkpointed = recipe.train(f"{name}:num_microbatches=2,activation_checkpoint={mode}", workers)
    plain = recipe.train(f"{name}:num_microbatches=2", workers)
    torch.testing.assert_close(checkpointed, plain, rtol=0, atol=0)


OVERLAPPING = ["dear:modules_per_bucket=1,", "bytescheduler:partition_size=40B,", "mg_wfbp:"]


@pytest.mark.extended
@pytest.mark.parametrize("prefix", OVERLAPPING)
@pytest.mark.parametrize("mode", ["full", "selective"])
def test_checkpointing_changes_no_weight_of_overlapping_strategies(prefix, mode):
    def train(mode):
        task = mlp_recipe(noisy_model).task(max_grad_norm=None)  # clipping would keep updates from being deferred
        strategy = f"{prefix}activation_checkpoint={mode}"
        return gt.train(task, strategy=strategy, workers=2, batch=8, steps=3, engine="simulated").model.state_dict()

    torch.testing.assert_close(train(mode), train("none"), rtol=0, atol=0)


@pytest.mark.parametrize("prefix", OVERLAPPING)
def test_overlapping_strategies_predict_checkpointing(prefix):
    prefix = prefix.replace("40B", "4MB")
    plain = predict(f"{prefix}activation_checkpoint=none")
    checkpointed = predict(f"{prefix}activation_checkpoint=full")
    assert checkpointed.compute > plain.compute


def test_deferred_updates_reject_selective_checkpointing_unless_the_optimizer_is_element_wise():
    task = mlp_recipe(noisy_model).task(optimizer=lambda model: torch.optim.Adafactor(model.parameters()))

    def program(ctx):
        with pytest.raises(StrategyError, match="Adafactor"):
            parse("dear:activation_checkpoint=selective").bind(ctx, task)

    SIMULATED.run(program, CLUSTER, workers=2)


@pytest.mark.parametrize("name", ["ddp", "dear", "bytescheduler", "mg_wfbp"])
def test_workers_recompute_blocks_and_leave_the_model_unwrapped(name):
    task = mlp_recipe(noisy_model).task()

    def program(ctx):
        worker = parse(f"{name}:activation_checkpoint=full").bind(ctx, task)
        worker.step(task.batches(ctx.rank, ctx.num_workers, 8, 0))
        worker.close()
        block = worker.model[0]
        return sum(block.calls), copy.deepcopy(block).forward.__self__ is not block

    assert SIMULATED.run(program, CLUSTER, workers=2).results[0] == (2, True)


@pytest.mark.extended
def test_server_workers_recompute_blocks_and_get_the_same_weights():
    def train(strategy):
        calls = []

        def counting_model():
            model = noisy_model()
            model[0].layers.register_forward_pre_hook(lambda *inputs: calls.append(torch.is_grad_enabled()))
            return model

        task = mlp_recipe(counting_model).task()
        result = gt.train(task, strategy=strategy, workers=2, batch=8, steps=3, engine="simulated")
        return result.model.state_dict(), sum(calls)

    plain, plain_calls = train("pbox:chunk_size=100B")
    checkpointed, checkpointed_calls = train("pbox:chunk_size=100B,activation_checkpoint=full")
    torch.testing.assert_close(checkpointed, plain, rtol=0, atol=0)
    assert checkpointed_calls > plain_calls


@pytest.mark.parametrize("name", ["ddp", "dear", "bytescheduler", "mg_wfbp"])
def test_step_hooks_reject_checkpointing_instead_of_ignoring_it(name):
    with pytest.raises(StrategyError, match="activation_checkpoint"):
        parse(f"{name}:activation_checkpoint=full").attach(None, None)
