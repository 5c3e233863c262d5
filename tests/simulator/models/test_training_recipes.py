"""Tests of the defaults, precisions, LoRA and experts of transformer workloads."""

import json
from dataclasses import replace

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.simulator.cluster.device import load_device
from geartrain.simulator.memory import peak_bytes_at_batch_size as peak_bytes
from geartrain.simulator.models.presets import PRESETS
from geartrain.simulator.models.workload_options import parse_workload_spec, resolve_workload_options
from geartrain.simulator.models.workloads import find_preset, get_workload

transformers = pytest.importorskip("transformers")

SIZES = {
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 2,
    "num_attention_heads": 16,
    "num_key_value_heads": 16,
    "head_dim": 128,
    "vocab_size": 1024,
    "max_position_embeddings": 8192,
}
SHALLOW_LLAMA = "llama3-8b:num_layers=2,vocab_size=1024"


@pytest.fixture
def write_config(tmp_path):
    """Return a function that writes a config.json and returns its workload name."""

    def write(model_type, **values):
        path = tmp_path / f"{model_type}.json"
        path.write_text(json.dumps({"model_type": model_type, **values}))
        return f"hf:{path}"

    return write


def predict(workload, cluster="dgx-h100", strategy=None, workers=1):
    return gt.Run(workload=workload, cluster=cluster, strategy=strategy, workers=workers, batch=workers).predict()


def forward_flop(workload, op):
    return sum(k.count * k.flop[1] for layer in workload.layers for k in layer.forward_kernels if op in k.op)


@pytest.mark.parametrize(
    ("devices", "expected"),
    [(["h100-sxm5", "v100-sxm2-32gb"], ("fp16_mixed", "fused")), (["gtx-1080ti"], ("fp32", "explicit"))],
)
def test_defaults_follow_the_oldest_device(devices, expected):
    recipe = get_workload("gpt2:num_layers=1,seq_len=16", *map(load_device, devices)).recipe
    assert (recipe.precision, recipe.attention) == expected


@pytest.mark.extended
def test_multimodal_config_is_traced_as_its_language_model(write_config):
    text = get_workload(write_config("gemma3_text", **SIZES))
    both = get_workload(write_config("gemma3", architectures=["Gemma3ForConditionalGeneration"], text_config=SIZES))
    assert both.model_flop == text.model_flop and "language model only" in both.source
    attended_pairs = sum(min(position + 1, 4096) for position in range(8192))  # the default sliding window
    assert forward_flop(text.retrace(True), "attention") == pytest.approx(2 * 4 * 2048 * attended_pairs, rel=1e-3)


def test_other_speech_model_is_rejected_rather_than_traced_without_its_encoder(write_config):
    with pytest.raises(TaskError, match="'input_values'"):
        get_workload(write_config("audio-spectrogram-transformer"))


@pytest.mark.extended
@pytest.mark.parametrize("options", ["", ":dtype=fp32"])
def test_experts_cost_the_flops_of_their_routed_tokens(write_config, options):
    prediction = predict(write_config("mixtral", **SIZES, num_local_experts=4, num_experts_per_tok=2) + options)
    expected = 2 * (3 * 2048 * 8192) * 8192 * 2 * 2  # per weight, token, chosen expert and layer
    assert forward_flop(prediction.spec.workload, "grouped_mm") == expected
    assert prediction.step_time > 3 * expected / 989.4e12
    assert not prediction.spec.workload.unmodeled_ops


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "active"), [("deepseek-v3", 37e9), ("llama4-maverick", 17e9), ("nemotron-3-super", 12e9)]
)
def test_flops_per_token_match_the_published_active_parameters(name, active):
    assert get_workload(f"{name}:seq_len=128,fused_layers=true").model_flop / 128 / 6 == pytest.approx(active, rel=0.06)


@pytest.mark.extended
@pytest.mark.parametrize(
    "text", ["gpt2:num_layers=5", "gemma3-1b:num_layers=8,tuning=lora", "deepseek-v3:num_layers=6"]
)
def test_repeating_blocks_equals_tracing_all_of_them(text):
    spec = parse_workload_spec(text)
    name = spec.model
    options = resolve_workload_options(spec)
    repeated, traced = (replace(PRESETS[name], repeat_blocks=flag).workload(text, options) for flag in (True, False))
    assert repeated.update_traffic == pytest.approx(traced.update_traffic, rel=1e-4)
    for field in ("blocks", "tp_pairs", "sequence_blocks", "frozen_parameters"):
        assert getattr(repeated, field) == getattr(traced, field), field
    tolerance = 0.002 * peak_bytes(traced.memory.forward, 1)
    for copy, layer in zip(repeated.layers, traced.layers, strict=True):
        assert replace(copy, forward_held=layer.forward_held, backward_held=layer.backward_held) == layer
        assert peak_bytes(copy.backward_held, 1) == pytest.approx(peak_bytes(layer.backward_held, 1), abs=tolerance)
    for phase in ("forward", "backward_fresh", "backward_kept"):
        expected = peak_bytes(getattr(traced.memory, phase), 1)
        assert peak_bytes(getattr(repeated.memory, phase), 1) == pytest.approx(expected, rel=0.01), phase


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["single", "megatron"])
def test_narrow_formats_are_faster_but_by_less_than_their_peak_rates(strategy):
    bf16, fp8, fp4 = (
        predict(f"{SHALLOW_LLAMA},dtype={dtype}", "dgx-b200", strategy) for dtype in ("bf16_mixed", "mxfp8", "nvfp4")
    )
    assert bf16.step_time / 2 < fp4.step_time < fp8.step_time < bf16.step_time
    assert sum(layer.matmul_format == "mxfp8" for layer in fp8.spec.workload.layers) == 2 * 7  # not the LM head


def test_format_that_the_device_lacks_is_rejected():
    with pytest.raises(ConfigurationError, match="dtype=bf16_mixed"):
        predict("gpt2:dtype=fp8", "dgx-a100")


def test_operators_without_a_cost_formula_are_named():
    model = gt.Model(module=nn.Linear(8, 8), inputs=[torch.empty(1, 8, 8)], loss=lambda out: out.inverse().sum())
    assert predict(model).spec.workload.unmodeled_ops == ("aten.linalg_inv_ex.default",)


def test_preset_names_ignore_punctuation_except_in_sizes():
    assert find_preset("DeepSeekV3") == "deepseek-v3"
    assert find_preset("gpt3-13b") is None


@pytest.mark.parametrize("option", ["num_heads=7", "num_kv_heads=5", "num_layers=100000", "tie_embeddings=3"])
def test_impossible_dimensions_are_rejected(option):
    with pytest.raises(ConfigurationError, match=option):
        get_workload(f"llama3-8b:{option}")
