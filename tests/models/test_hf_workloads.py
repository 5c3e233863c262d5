"""Hugging Face models by the names that users type, and their task heads."""

import pytest

import geartrain as gt
from geartrain.common.errors import TaskError
from geartrain.models.hf_auto_model import auto_model_preset, language_model_preset
from geartrain.models.hf_builtin_configs import KNOWN_CONFIGS, NAMED_CONFIGS
from geartrain.models.workload_options import WorkloadOptions
from geartrain.models.workloads import get_workload
from geartrain.models.zoo import llama

SIZES = {"hidden_size": 64, "intermediate_size": 256, "num_hidden_layers": 1, "num_attention_heads": 2}


@pytest.mark.extended
def test_release_names_resolve_offline():
    expected = get_workload("llama3-8b:num_layers=1,activation_checkpoint=blocks")
    assert get_workload("llama3.1-8b:num_layers=1,activation_checkpoint=full").layers == expected.layers
    from_config = get_workload("meta-llama/Llama-3.1-8B-Instruct:num_layers=1")
    assert from_config.num_parameters == expected.num_parameters


@pytest.mark.extended
def test_alias_of_an_activation_changes_nothing(tmp_path):
    transformers = pytest.importorskip("transformers")
    predictions = []
    for activation in ("silu", "swish"):
        config = transformers.LlamaConfig(**SIZES, num_key_value_heads=1, hidden_act=activation)
        config.save_pretrained(tmp_path / activation)
        (prediction,) = gt.predict(workload=str(tmp_path / activation), gpu="a100", workers=2, strategies="fsdp")
        predictions.append((prediction.step_time, prediction.peak_memory.total))
    assert predictions[0] == predictions[1]


def _block_activation_bytes(workload):
    return sum(layer.activation for layer in workload.layers if layer.name != "(loss)")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("preset", "hub_name", "config_changes"),
    [
        # Transformers computes the default, "gelu_new", in eight operators. The preset has the single kernel.
        ("gpt2:num_layers=2", "gpt2", {"n_layer": 2, "activation_function": "gelu_pytorch_tanh"}),
        ("bert-base-512:num_layers=2", "bert-base-uncased", {"num_hidden_layers": 2}),
        ("llama2-7b:num_layers=2", "meta-llama/Llama-2-7b-hf", {"num_hidden_layers": 2}),
        ("llama3.2-1b:num_layers=2", "meta-llama/Llama-3.2-1B", {"num_hidden_layers": 2}),
    ],
)
def test_own_definition_costs_the_same_as_that_of_transformers(preset, hub_name, config_changes):
    own = get_workload(preset)
    config = {**KNOWN_CONFIGS[hub_name].config, **config_changes}
    options = WorkloadOptions(model_options={"attention": own.recipe.attention})
    reference = auto_model_preset(config, hub_name).workload(hub_name, options)
    assert own.num_parameters == reference.num_parameters
    assert own.model_flop == pytest.approx(reference.model_flop, rel=0.002)
    expected_bytes = _block_activation_bytes(reference)
    if own.recipe.model_type == "llama":
        # Each of the five norms saves its normalized input in fp32 instead of bf16; see docs/decisions.md.
        expected_bytes += 5 * own.recipe.seq_len * own.recipe.model_options["hidden_size"] * (4 - 2)
    assert _block_activation_bytes(own) == pytest.approx(expected_bytes, rel=0.002)


@pytest.mark.parametrize("name", [name for name in llama.PRESETS if name in NAMED_CONFIGS])
def test_llama_preset_has_the_dimensions_of_its_config(name):
    from_config = language_model_preset(NAMED_CONFIGS[name].config, name).options
    for option, value in llama.PRESETS[name].options.items():
        assert value == from_config.get(option, False), option


def test_reward_model_has_no_lm_head(tmp_path):
    transformers = pytest.importorskip("transformers")
    config = transformers.LlamaConfig(**SIZES, architectures=["LlamaForSequenceClassification"])
    config.save_pretrained(tmp_path)
    expected = transformers.LlamaForSequenceClassification(config).num_parameters()
    assert get_workload(str(tmp_path)).num_parameters == pytest.approx(expected, rel=0.001)


def test_omitted_masked_lm_head_is_recorded(tmp_path):
    pytest.importorskip("transformers").BertConfig(**SIZES, architectures=["BertForMaskedLM"]).save_pretrained(tmp_path)
    assert "pretraining head" in get_workload(str(tmp_path / "config.json")).recipe.omitted_part


@pytest.mark.extended
def test_model_that_checks_its_input_for_padding_is_traced(tmp_path):
    transformers = pytest.importorskip("transformers")
    config = transformers.DebertaV2Config(**SIZES, relative_attention=True, position_buckets=8, pos_att_type="p2c|c2p")
    config.save_pretrained(tmp_path)
    assert get_workload(str(tmp_path)).num_parameters == transformers.DebertaV2Model(config).num_parameters()


def test_contrastive_model_unlike_clip_asks_for_its_inputs(tmp_path):
    pytest.importorskip("transformers").AlignConfig().save_pretrained(tmp_path)
    with pytest.raises(TaskError, match="both text and images"):
        get_workload(str(tmp_path))


def test_hub_name_of_a_timm_model_is_answered_with_its_workload():
    with pytest.raises(TaskError, match="timm:resnet18"):
        get_workload("timm/resnet18.a1_in1k")


def test_pair_of_models_asks_for_a_function():
    config = {
        "model_type": "vision-encoder-decoder",
        "encoder": {"model_type": "vit"},
        "decoder": {"model_type": "bert"},
    }
    with pytest.raises(TaskError, match="py:function"):
        auto_model_preset(config, "pair")
