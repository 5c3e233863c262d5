"""Hugging Face models by the names that users type, and their task heads."""

import json

import pytest

import geartrain as gt
from geartrain.common.errors import TaskError
from geartrain.simulator.models.hf_auto_model import auto_model_preset
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS
from geartrain.simulator.models.workloads import get_workload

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


@pytest.mark.extended
@pytest.mark.parametrize(("preset", "model_type"), [("gpt2", "gpt2"), ("bert-base-512", "bert"), ("llama-7b", "llama")])
def test_preset_equals_its_config_file_and_its_hub_name(tmp_path, preset, model_type):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": model_type}))
    for name in (str(tmp_path), NAMED_CONFIGS[preset].hub_names[0]):
        assert get_workload(name).memory == get_workload(preset).memory
        assert get_workload(name).model_flop == get_workload(preset).model_flop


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
@pytest.mark.parametrize(("head", "is_partial"), [("ImageClassification", True), ("SemanticSegmentation", False)])
def test_backbone_of_a_segmentation_model_is_recorded_as_partial(tmp_path, head, is_partial):
    transformers = pytest.importorskip("transformers")
    transformers.SegformerConfig(depths=[1] * 4, architectures=[f"SegformerFor{head}"]).save_pretrained(tmp_path)
    assert bool(get_workload(str(tmp_path)).recipe.omitted_part) == is_partial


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
