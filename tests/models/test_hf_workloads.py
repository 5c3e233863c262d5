"""Hugging Face models by the names that users type, and their task heads."""

import pytest

from geartrain.common.errors import TaskError
from geartrain.models.workloads import get_workload

SIZES = {"hidden_size": 64, "intermediate_size": 256, "num_hidden_layers": 1, "num_attention_heads": 2}


@pytest.mark.parametrize("name", ["llama3.1-8b", "meta-llama/Llama-3.1-8B-Instruct"])
def test_release_names_resolve_offline(name):
    expected = get_workload("llama3-8b:num_layers=1,activation_checkpoint=blocks")
    assert get_workload(f"{name}:num_layers=1,activation_checkpoint=full").layers == expected.layers


def test_reward_model_has_no_lm_head(tmp_path):
    transformers = pytest.importorskip("transformers")
    config = transformers.LlamaConfig(**SIZES, architectures=["LlamaForSequenceClassification"])
    config.save_pretrained(tmp_path)
    expected = transformers.LlamaForSequenceClassification(config).num_parameters()
    assert get_workload(str(tmp_path)).num_parameters == pytest.approx(expected, rel=0.001)


def test_omitted_masked_lm_head_is_recorded(tmp_path):
    pytest.importorskip("transformers").BertConfig(**SIZES, architectures=["BertForMaskedLM"]).save_pretrained(tmp_path)
    assert "pretraining head" in get_workload(str(tmp_path / "config.json")).recipe.omitted_part


def test_model_that_checks_its_input_for_padding_is_traced(tmp_path):
    transformers = pytest.importorskip("transformers")
    config = transformers.DebertaV2Config(**SIZES, relative_attention=True, position_buckets=8, pos_att_type="p2c|c2p")
    config.save_pretrained(tmp_path)
    assert get_workload(str(tmp_path)).num_parameters == transformers.DebertaV2Model(config).num_parameters()


def test_contrastive_model_asks_for_its_inputs(tmp_path):
    pytest.importorskip("transformers").CLIPConfig().save_pretrained(tmp_path)
    with pytest.raises(TaskError, match="both text and images"):
        get_workload(str(tmp_path))
