"""How micro-batches, checkpointing and a fused loss change a run."""

from dataclasses import replace

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.core.framework import EAGER, parse_framework
from geartrain.simulator.cluster import typical_cluster
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.prediction import settings
from geartrain.simulator.workload.spec import LoRASettings
from geartrain.strategies import parse
from tests.simulator.prediction.toy_setup import language_model, make_spec, workload


def test_options_change_only_for_a_workload_that_was_named():
    changed = settings.with_workload_options(
        get_workload("gpt2:seq_len=256"), typical_cluster("h100", 1), seq_len=512, tuning=None
    )
    assert (changed.name, changed.recipe.seq_len) == ("gpt2:seq_len=512", 512)
    with pytest.raises(ConfigurationError):
        settings.with_workload_options(replace(workload(), name="gpt2"), typical_cluster("h100", 1), seq_len=512)


@pytest.mark.parametrize(
    ("model", "expected"),
    [
        (language_model("llama3-8b"), False),
        (language_model("gpt2"), False),  # a preset, although the Hub has this name too
        (language_model("small"), False),
        (language_model("small", lora=LoRASettings()), True),
        (language_model("hf:model", model_type=""), True),
        (language_model("org/model"), True),
        (replace(language_model("org/model"), spec=None), False),
        (language_model("folder/model.py:build", model_type=""), False),
        (language_model("Qwen/Qwen3-8B:seq_len=8", model_type=""), True),
    ],
)
def test_checkpoints_and_adapters_are_fine_tuned(model, expected):
    assert settings.is_fine_tune(model) is expected


@pytest.mark.parametrize(
    ("framework", "strategies"),
    [
        (settings.TRANSFORMERS, ["single", "ddp", "ddp:num_microbatches=2,activation_checkpoint=full", "fsdp", "hsdp"]),
        (settings.DEEPSPEED, ["zero1", "zero2", "zero3"]),
        (None, ["ddp:overlap=false", "dear", "megatron"]),
    ],
)
def test_framework_with_which_the_trainer_runs_a_strategy(framework, strategies):
    assert {settings.trainer_framework(parse(strategy)) for strategy in strategies} == {framework}


@pytest.mark.parametrize(
    ("model", "framework", "expected"),
    [
        (language_model(), "transformers", True),
        (language_model(model_type="gemma3_text"), "deepspeed", True),
        (language_model(model_type="qwen3"), "transformers", True),
        (language_model(model_type="gpt2"), "transformers", False),
        (language_model(), "eager", False),
        (language_model(), "transformers:fused=loss", False),
        (replace(language_model(), dtype="fp32", element_size=4), "transformers", False),
    ],
)
def test_liger_needs_the_trainer_and_a_supported_16_bit_model(model, framework, expected):
    assert settings.can_fuse_loss(model, parse_framework(framework)) is expected


def test_fused_loss_joins_the_kernels_that_were_asked_for():
    model = language_model()
    assert str(settings.with_fused_loss(model, parse_framework("transformers"))) == "transformers:fused=loss"
    assert (
        str(settings.with_fused_loss(model, parse_framework("transformers:fused=norm")))
        == "transformers:fused=norm+loss"
    )
    assert str(settings.with_fused_loss(model, parse_framework("eager:fused=loss"))) == "eager:fused=loss"
    with pytest.raises(ConfigurationError, match="Liger"):
        settings.with_fused_loss(model, EAGER)


@pytest.mark.parametrize(
    ("strategy", "local", "micro"),
    [("dear", 9, 9), ("ddp:num_microbatches=2", 9, 5), ("parallel:tp=2", 17, 17), ("megatron:microbatch_size=3", 9, 3)],
)
def test_batch_sizes_round_up(strategy, local, micro):
    spec = make_spec(strategy, ranks=4, batch=33)
    assert (settings.local_batch(spec), settings.micro_batch_size(spec)) == (local, micro)


def changed(spec, micro_batch=None, gradient_checkpointing=None, fused_loss=None):
    return settings.with_settings(spec, micro_batch, gradient_checkpointing, fused_loss)


@pytest.mark.parametrize(
    ("strategy", "given", "expected"),
    [
        ("ddp:activation_checkpoint=full", {}, "ddp:activation_checkpoint=full"),
        ("ddp:activation_checkpoint=full", {"gradient_checkpointing": False}, "ddp"),
        (
            "ddp",
            {"micro_batch": 3, "gradient_checkpointing": True},
            "ddp:num_microbatches=3,activation_checkpoint=full",
        ),
        ("ddp", {"micro_batch": 2}, "ddp:num_microbatches=4"),
        ("megatron", {"micro_batch": 2}, "megatron:microbatch_size=2"),
    ],
)
def test_settings_become_options_of_the_strategy(strategy, given, expected):
    assert changed(make_spec(strategy), **given) == make_spec(expected)


@pytest.mark.parametrize(("fused_loss", "framework"), [(False, "transformers"), (True, "transformers:fused=loss")])
def test_fused_loss_becomes_an_option_of_the_framework(fused_loss, framework):
    spec = make_spec(workload=language_model(), framework="transformers")
    assert changed(spec, fused_loss=fused_loss).framework == parse_framework(framework)
