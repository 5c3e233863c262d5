"""A config.json causes no download, and nothing that it names is imported."""

import json
import socket
from unittest.mock import Mock

import pytest

from geartrain.common.errors import ConfigurationError, TaskError, UnknownNameError
from geartrain.compare.saved_task import check_saved_task_is_trusted
from geartrain.simulator.models.hf_workloads import hf_workload
from geartrain.simulator.models.workloads import get_workload
from geartrain.tasks.causal_lm.task import CausalLM
from geartrain.tasks.hf_config_file import block_hf_hub_requests
from tests.fuzzing.commands import QWEN2

transformers = pytest.importorskip("transformers")


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Yield a function that traces a configuration, and fail the test if it uses the network or runs own.py."""
    attempts = []

    def refuse(*args, **kwargs):
        attempts.append(args)
        raise OSError("no network in this test")

    def load(config):
        (tmp_path / "config.json").write_text(json.dumps(config))
        return hf_workload(str(tmp_path / "config.json"))

    (tmp_path / "own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    monkeypatch.setattr(socket.socket, "connect", refuse)
    yield load
    assert not attempts and not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({**QWEN2, "attn_implementation": "kernels-community/anything"}, "attn_implementation: expected 'eager'"),
        ({**QWEN2, "_attn_implementation_internal": {"": "a/b"}}, "_attn_implementation_internal"),
        ({**QWEN2, "experts_implementation": "a/b"}, "experts_implementation"),
        ({"model_type": "llava", "text_config": {**QWEN2, "attn_implementation": "a/b"}}, "text_config.attn_"),
        ({"model_type": "dpt", "backbone": "somebody/model"}, "does not download"),
        ({"model_type": "timm_wrapper", "architecture": "hf-hub:somebody/model"}, "model of timm"),
        ({"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}, "custom Python code"),
    ],
)
def test_references_to_code_and_other_models_are_rejected(load, config, message):
    with pytest.raises(TaskError, match=message):
        load(config)


@pytest.mark.parametrize("change", [{"attn_implementation": "a/b"}, {"quantization_config": {"quant_method": "mxfp4"}}])
def test_fine_tuning_rejects_references_to_kernels(load, tmp_path, change):
    (tmp_path / "config.json").write_text(json.dumps({**QWEN2, **change}))
    with pytest.raises(TaskError, match=r"attn_implementation: expected|is quantized"):
        CausalLM(model=str(tmp_path), data=__file__)


@pytest.mark.extended
def test_known_model_uses_only_the_code_of_transformers(load):
    references = {"auto_map": {"AutoModelForCausalLM": "own.Model"}, "attn_implementation": "flash_attention_2"}
    assert load({**QWEN2, **references}).layers == load(QWEN2).layers


def test_cached_model_is_found_by_name(load, tmp_path, monkeypatch):
    repository, config = tmp_path / "models--somebody--tiny", transformers.AutoConfig.for_model(**QWEN2)
    config.save_pretrained(repository / "snapshots" / ("a" * 40))
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text("a" * 40)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    assert hf_workload("somebody/tiny").num_parameters == transformers.Qwen2ForCausalLM(config).num_parameters()
    with block_hf_hub_requests(), pytest.raises(UnknownNameError, match="'somebody/tony'"):
        hf_workload("somebody/tony")


@pytest.mark.extended
def test_only_the_user_can_cause_a_download_and_only_of_the_config(load, tmp_path, monkeypatch):
    (tmp_path / "config.json").write_text(json.dumps(QWEN2))
    download = Mock(return_value=tmp_path / "config.json")
    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    with pytest.raises(ConfigurationError) as error:
        check_saved_task_is_trusted("hf:somebody/remote")
    assert [option.name for option in error.value.options] == ["trust"]
    assert hf_workload("somebody/remote").layers == load(QWEN2).layers
    download.assert_called_once_with("somebody/remote", "config.json")


def test_edited_config_in_a_folder_is_read_again(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(QWEN2))
    get_workload(f"hf:{tmp_path}")
    (tmp_path / "config.json").write_text(json.dumps({**QWEN2, "hidden_size": "wide"}))
    with pytest.raises(TaskError, match="hidden_size"):
        get_workload(f"hf:{tmp_path}")


@pytest.mark.parametrize("model_type", ["llama", "qwen2"])
@pytest.mark.parametrize(
    "change", [{"intermediate_size": 0}, {"rope_theta": True}, {"rope_parameters": {"rope_theta": True}}]
)
def test_meaningless_values_are_rejected(load, model_type, change):
    with pytest.raises(TaskError, match=f"{next(iter(change))}.*: expected"):
        load({**QWEN2, "model_type": model_type, **change})
