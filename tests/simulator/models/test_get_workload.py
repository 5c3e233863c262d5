"""Tests of workload strings: options, Hugging Face configurations, user models and errors."""

import json
import sys

import pytest
import torch

from geartrain.cli.main import main
from geartrain.common.errors import ConfigurationError, TaskError, UnknownNameError
from geartrain.simulator.models.hf_auto_model import auto_model_preset
from geartrain.simulator.models.hf_builtin_configs import KNOWN_CONFIGS, find_builtin_hf_config
from geartrain.simulator.models.hf_workloads import hf_workload
from geartrain.simulator.models.workload_options import (
    WorkloadOptions,
    parse_workload_spec,
    resolve_model_options,
    resolve_workload_options,
)
from geartrain.simulator.models.workloads import get_workload

TINY = {
    "gpt2": {"n_embd": 16, "n_layer": 2, "n_head": 2, "vocab_size": 37, "n_positions": 12},
    "llama": {
        "hidden_size": 16,
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "intermediate_size": 24,
        "vocab_size": 37,
        "max_position_embeddings": 12,
    },
    "bert": {
        "hidden_size": 16,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "intermediate_size": 64,
        "vocab_size": 37,
        "max_position_embeddings": 512,
    },
    "t5": {"d_model": 16, "num_layers": 2, "num_heads": 2, "d_ff": 24, "d_kv": 8, "vocab_size": 37, "n_positions": 12},
}
# Parameters counted by hand: two blocks plus the rest.
COUNTS = {
    "gpt2": 2 * (4 * (256 + 16) + 2 * 16 * 64 + 64 + 16 + 4 * 16) + (37 + 12) * 16 + 32,
    "llama": 2 * (256 + 2 * 128 + 256 + 3 * 16 * 24 + 32) + 2 * 37 * 16 + 16,
    "bert": 2 * (4 * (256 + 16) + 2 * 16 * 64 + 64 + 16 + 4 * 16) + (37 + 512 + 2) * 16 + 32 + 256 + 16,
    "t5": 2 * (4 * 256 + 2 * 16 * 24 + 32) + 2 * (8 * 256 + 2 * 16 * 24 + 48) + 37 * 16 + 2 * 32 * 2 + 2 * 16,
}

USER_MODEL_SOURCE = """
import torch
from torch import nn
import geartrain

def build(width=8):
    module = nn.Sequential(nn.Linear(4, width), nn.ReLU(), nn.Linear(width, 2))
    return geartrain.Model(module=module, inputs=[torch.empty(1, 4)], loss=lambda out: out.logsumexp(1).mean())

def looks_at_numbers():
    sizes = [int(x) for x in torch.linspace(2, 4, 3)]
    return geartrain.Model(module=nn.Linear(4, sizes[-1]), inputs=[torch.empty(1, 4)], loss=lambda out: out.sum())

def bare():
    module = nn.Linear(4, 2)
    module.example_input_array = torch.empty(1, 4)
    return module

def nothing():
    return 3

class Branches(nn.Linear):
    def forward(self, x):
        if x.sum() > 0:
            return x
        return super().forward(x)

def branches():
    return geartrain.Model(module=Branches(4, 2), inputs=[torch.empty(1, 4)], loss=lambda out: out.sum())
"""


@pytest.fixture
def own(workdir):
    (workdir / "own.py").write_text(USER_MODEL_SOURCE)


def config_file(folder, kind, **more):
    path = folder / "config.json"
    path.write_text(json.dumps({"model_type": kind, **TINY.get(kind, {}), **more}))
    return path


@pytest.mark.parametrize(
    ("text", "model", "options"),
    [
        ("gpt2", "gpt2", WorkloadOptions()),
        ("a/b.py:f:width=3,dtype=bf16", "a/b.py:f", WorkloadOptions(dtype="bf16", model_options={"width": 3})),
        (
            "x:activation_checkpoint=all,optimizer=sgd, a = 0.5 ,b=true,c=word",
            "x",
            WorkloadOptions(
                activation_checkpoint="all", optimizer="sgd", model_options={"a": 0.5, "b": True, "c": "word"}
            ),
        ),
    ],
)
def test_workload_string_splits_into_name_and_options(text, model, options):
    spec = parse_workload_spec(text)
    assert (spec.model, resolve_workload_options(spec)) == (model, options)


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("gpt2", {"seq_len": None}, "gpt2"),
        ("gpt2", {"seq_len": 8, "dropout": 0}, "gpt2:seq_len=8,dropout=0"),
        ("gpt2:seq_len=4,dtype=bf16", {"seq_len": 8, "dtype": None}, "gpt2:seq_len=8,dtype=bf16"),
        ("hf:org/model", {"seq_len": 8}, "hf:org/model:seq_len=8"),
        ("runs/lr=1/config.json", {"seq_len": 8}, "runs/lr=1/config.json:seq_len=8"),
        ("gpt2:lora_rank=4", {"tuning": "lora"}, "gpt2:lora_rank=4,tuning=lora"),
        ("gpt2:dropout=1e-1", {"fused_layers": False}, "gpt2:dropout=1e-1,fused_layers=false"),
    ],
)
def test_workload_options_are_added_or_replaced(text, options, expected):
    spec = parse_workload_spec(text).with_options(**options)
    assert (str(spec), spec) == (expected, parse_workload_spec(expected))


def test_workload_tells_given_options_from_defaults():
    assert get_workload("gpt2").given_options.as_dict() == {}
    workload = get_workload("gpt2:optimizer=adamw,seq_len=512")
    assert workload.given_options.as_dict() == {"optimizer": "adamw", "seq_len": 512}
    assert workload.retrace(False).spec == workload.spec


@pytest.mark.parametrize(
    ("text", "error", "fragment"),
    [
        ("gpt2:seq_len=8,seq_len=9", ConfigurationError, "twice"),
        ("gpt2:seq_len=", ConfigurationError, "'seq_len='"),
        ("gpt2:seq_len=-1", ConfigurationError, "seq_len=-1"),
        ("gpt2:seq_lne=8", UnknownNameError, "'seq_len'"),
        ("gpt2:dtype=bf61", UnknownNameError, "'bf16'"),
        ("gpt2:attention=fuse", UnknownNameError, "'fused'"),
        ("dlrm:skew=much", ConfigurationError, "skew='much'"),
        ("alexnet:activation_checkpoint=blocks", ConfigurationError, "no blocks"),
        ("absent.py:f", TaskError, "'absent.py'"),
        ("hf:absent.json", TaskError, "'absent.json'"),
    ],
)
def test_invalid_workload_string_raises(text, error, fragment, workdir):
    with pytest.raises(error) as caught:
        get_workload(text)
    assert fragment in str(caught.value)


def test_numeric_options_are_type_checked():
    defaults = {"skew": 0.0, "lookups": 3}
    assert resolve_model_options("x", {"skew": 1}, defaults) == {"skew": 1, "lookups": 3}
    with pytest.raises(ConfigurationError, match="lookups=True is invalid"):
        resolve_model_options("x", {"lookups": True}, defaults)


def test_preset_accepts_optimizer_and_dtype_options():
    plain, momentum, sgd, short = (
        get_workload(f"dlrm-ddp{more}") for more in ("", ":optimizer=momentum", ":optimizer=sgd", ":dtype=fp16")
    )
    states = [one.optimizer_state for one in (plain, momentum, sgd)]  # that of a bias of one element is left out
    assert states == pytest.approx([1, 1, 0], abs=1e-6)
    assert (plain.update_traffic, sgd.update_traffic) == (momentum.update_traffic, 3)
    assert (short.name, short.dtype, short.element_size, short.num_parameters) == (
        "dlrm-ddp:dtype=fp16",
        "fp16",
        2,
        plain.num_parameters,
    )


@pytest.mark.parametrize("kind", TINY)
def test_hf_config_file_gives_expected_parameter_count(kind, workdir):
    workload = get_workload(f"hf:{config_file(workdir, kind).name}:seq_len=6")
    assert workload.num_parameters == COUNTS[kind]
    assert workload.source.startswith("config.json") and workload.optimizer_state == pytest.approx(2, abs=0.1)


@pytest.mark.extended
def test_a_changed_file_is_read_again(workdir):
    file = config_file(workdir, "gpt2")
    before = get_workload("hf:./config.json")
    file.write_text(file.read_text().replace('"n_layer": 2', '"n_layer": 3'))
    assert get_workload("hf:./config.json").num_parameters > before.num_parameters


@pytest.mark.extended
def test_compare_simulates_workload_string(workdir, capsys):
    text = f"hf:{config_file(workdir, 'llama').name}:seq_len=6,dtype=bf16_mixed,activation_checkpoint=blocks"
    words = ["compare", "--workload", text, "--cluster", "dgx-a100", "--workers", "2", "--strategies", "ddp"]
    with pytest.raises(SystemExit) as exit_info:
        main([*words, "--json"])
    assert not exit_info.value.code
    (result,) = json.loads(capsys.readouterr().out)["runs"]
    # Gradients are sent in fp32. With two workers, each sends the full size once.
    assert result["bytes_sent_per_rank"] == pytest.approx(4 * COUNTS["llama"], rel=0.01)


def test_known_org_prefix_is_optional():
    assert find_builtin_hf_config("openai-community/gpt2") is find_builtin_hf_config("gpt2") is KNOWN_CONFIGS["gpt2"]
    assert find_builtin_hf_config("somebody/gpt2") is None
    assert find_builtin_hf_config("openai/whisper-large-v3") is KNOWN_CONFIGS["whisper-large-v3"]
    assert find_builtin_hf_config("openai/gpt-oss-20b") is KNOWN_CONFIGS["openai/gpt-oss-20b"]


@pytest.mark.extended
@pytest.mark.parametrize("name", [name for name, known in KNOWN_CONFIGS.items() if not known.hub_names])
def test_builtin_configs_match_released_parameter_counts(name):
    """Build each model on the meta device, without tracing it."""
    preset = auto_model_preset(KNOWN_CONFIGS[name].config, name)
    own = resolve_model_options(name, {}, preset.options)
    with torch.device("meta"):
        assert sum(p.numel() for p in preset.model(**own).parameters()) == KNOWN_CONFIGS[name].num_parameters


def test_attention_bias_of_a_config_is_built(workdir):
    workload = hf_workload(str(config_file(workdir, "llama", attention_bias=True)))
    assert workload.num_parameters == COUNTS["llama"] + 2 * (16 + 8 + 8 + 16)


def test_config_must_be_an_object(workdir):
    file = workdir / "config.json"
    file.write_text("[1]")
    with pytest.raises(TaskError, match="expected an object"):
        hf_workload(str(file))


@pytest.mark.parametrize("name", ["hf:somebody/something", "hf:gpt2", "config.json"])
def test_missing_transformers_gives_install_hint(name, workdir, monkeypatch):
    config_file(workdir, "llama")
    monkeypatch.setenv("XDG_CACHE_HOME", str(workdir))
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(ConfigurationError, match="pip install transformers") as caught:
        get_workload(f"{name}:seq_len=7")
    assert name.removeprefix("hf:") in str(caught.value)
    assert get_workload("llama3-8b:seq_len=88").tp_pairs


def test_user_model_file_is_traced(own):
    workload = get_workload("own.py:build:width=16,optimizer=adamw,dtype=bf16_mixed")
    assert workload.name == "own.py:build:width=16,optimizer=adamw,dtype=bf16_mixed"
    assert workload.num_parameters == 4 * 16 + 16 + 16 * 2 + 2
    assert (workload.dtype, workload.gradient_dtype) == ("bf16", "fp32")
    assert get_workload("own.py:build").num_parameters == 4 * 8 + 8 + 8 * 2 + 2
    assert get_workload("own.py:bare").num_parameters == 10
    assert get_workload("own.py:looks_at_numbers").num_parameters == 4 * 4 + 4


@pytest.mark.parametrize(
    ("text", "error", "fragment"),
    [
        ("own.py:built", UnknownNameError, "'build'"),
        ("own.py:nothing", TaskError, "returned int"),
        ("own.py:build:wide=3", TaskError, "wide=3"),
        ("own.py:branches", TaskError, 'own.py:24: "if x.sum() > 0:"'),
    ],
)
def test_invalid_user_model_raises(own, text, error, fragment):
    with pytest.raises(error) as caught:
        get_workload(text)
    assert fragment in str(caught.value)
