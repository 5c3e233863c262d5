"""Tests for the detection of blocks and their output activations."""

import pytest
import torch
from torch import nn

from geartrain.core.model.analysis.model_blocks import block_names
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS
from geartrain.simulator.models.presets import PRESETS
from geartrain.simulator.models.tracing.tracer import module_blocks, task_workload
from geartrain.tasks.registry import TASKS


def preset_blocks(name):
    preset = PRESETS[name]
    own = {key: value[0] if isinstance(value, tuple) else value for key, value in preset.options.items()}
    own.pop("skew", None)
    if "num_layers" in own:
        own["num_layers"] = 8
    with torch.device("meta"):
        module, example = preset.model(**own), preset.example_input(**own)
    return module, module_blocks(module, example if isinstance(example, tuple) else (example,))


OTHER_SIZES = {
    *("resnet152", "bert-base-512", "bert-large", "bert-large-512", "gpt2-medium", "gpt2-xl", "gpt3-1.3b"),
    *("gpt3-6.7b", "gpt3-175b", "llama-7b", "llama2-13b", "llama3-70b"),
    *("dlrm-ddp", "dlrm-mlperf"),
    *NAMED_CONFIGS.keys() - {"deepseek-v3", "t5-small"},
}
"""Presets that differ from another preset only in size, or in the kind of Transformers decoder."""


@pytest.mark.parametrize("name", [name for name in PRESETS if name not in OTHER_SIZES])
def test_each_parameter_belongs_to_exactly_one_block(name):
    """Tied parameters have a block for each name by which they are used."""
    module, found = preset_blocks(name)
    assert len(found) > 7
    used = set()
    for path, parameter in module.named_parameters(remove_duplicate=False):
        homes = [part for part in found if part.contains(path)]
        assert len(homes) <= 1, path
        if homes:
            used.add(parameter)
    assert used == set(module.parameters())


def test_decoder_is_a_chain_ending_in_logits():
    _, found = preset_blocks("llama2-7b")
    assert [part.modules[0] for part in found[:2]] == ["model.model.embed_tokens", "model.model.layers.0"]
    assert [part.shape for part in found[-2:]] == [(4096, 4096), (4096, 32_000)]
    assert all(part.has_single_output and not part.tied_parameters for part in found)


def test_tied_embedding_and_lm_head_are_reported():
    _, found = preset_blocks("gpt2")
    assert [part.modules for part in found if part.tied_parameters] == [("model.transformer.wte",), ("model.lm_head",)]


def test_decoder_block_output_includes_encoder_states():
    _, found = preset_blocks("t5-small")
    decoding = next(part for part in found if part.modules == ("model.decoder.block.2",))
    assert not decoding.has_single_output
    assert decoding.shape == (2 * 512 * 512,)  # encoder and decoder states


class SkipConnectionModel(nn.Module):
    """A typical user model with submodules, a layer list and a long skip connection."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(4, 8)
        self.layers = nn.ModuleList(nn.Sequential(nn.Linear(8, 8), nn.ReLU()) for _ in range(2))
        self.last = nn.Linear(8, 2)

    def forward(self, x):
        first = self.first(x)
        x = first
        for layer in self.layers:
            x = layer(x)
        return self.last(x + first)


def test_user_module_blocks_follow_its_structure():
    assert block_names(SkipConnectionModel()) == (
        "first",
        "layers.0.0",
        "layers.0.1",
        "layers.1.0",
        "layers.1.1",
        "last",
    )
    found = module_blocks(SkipConnectionModel(), [torch.empty(1, 4)])
    assert [part.modules for part in found] == [
        ("first",),
        ("layers.0.0", "layers.0.1"),
        ("layers.1.0", "layers.1.1"),
        ("last",),
    ]
    assert [part.shape for part in found] == [(8,), (16,), (16,), (2,)]  # the sum belongs to the last block


@pytest.mark.extended  # reads the datasets
@pytest.mark.parametrize(
    "name", [name for name in TASKS if name not in ("causal-lm", "cifar10", "mnist") and not TASKS[name].kind]
)
def test_every_task_has_at_least_three_blocks(name):
    assert len(task_workload(TASKS[name]()).blocks) >= 3
