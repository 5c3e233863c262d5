"""Blocks of any model, found in its structure, with what goes from one to the next."""

import pytest
import torch
from torch import nn

from geartrain.models import PRESETS
from geartrain.models.tasks import TASKS
from geartrain.models.tracing.tracer import module_parts, task_workload
from geartrain.perf.capture.blocks import block_names


def parts(name):
    preset = PRESETS[name]
    own = {key: value[0] if isinstance(value, tuple) else value for key, value in preset.settings.items()}
    own.pop("skew", None)
    if "num_layers" in own:
        own["num_layers"] = 8
    with torch.device("meta"):
        module, example = preset.model(**own), preset.example(**own)
    return module, module_parts(module, example if isinstance(example, tuple) else (example,))


OTHER_SIZES = {
    *("resnet152", "bert-base-512", "bert-large", "bert-large-512", "gpt2-medium", "gpt2-xl", "gpt3-1.3b"),
    *("gpt3-6.7b", "gpt3-175b", "llama-7b", "llama2-13b", "llama3-70b", "t5-base", "t5-large", "t5-3b", "t5-11b"),
    *("dlrm-ddp", "dlrm-mlperf"),
}
"""Presets that have the modules of another one, only more or larger."""


@pytest.mark.parametrize("name", [name for name in PRESETS if name not in OTHER_SIZES])
def test_every_kind_of_model_names_its_blocks(name):
    """They hold all parameters, each once but for shared ones."""
    module, found = parts(name)
    assert len(found) > 7
    for parameter, _ in module.named_parameters():
        homes = [part for part in found if part.holds(parameter)]
        assert len(homes) == 1, parameter


def test_a_decoder_is_a_chain_with_its_scores_at_the_end():
    _, found = parts("llama2-7b")
    assert [part.modules for part in found[:2]] == [("embedding",), ("block0",)]
    assert [part.shape for part in found[-2:]] == [(4096, 4096), (4096, 32_000)]
    assert all(part.single and not part.shared for part in found)


def test_scores_that_are_the_embedding_are_told():
    _, found = parts("gpt2")
    assert [part.modules for part in found if part.shared] == [("embedding",), ("head",)]


def test_what_was_encoded_goes_with_every_block_that_decodes():
    _, found = parts("t5-small")
    decoding = next(part for part in found if part.modules == ("decoder.block.2",))
    assert not decoding.single
    assert decoding.shape == (2 * 512 * 512,)  # beside the text as decoded so far


class Own(nn.Module):
    """As people write them: parts in the constructor, a list of layers, a branch that is used later."""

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


def test_a_module_of_the_user_has_blocks_from_its_structure():
    assert block_names(Own()) == ("first", "layers.0.0", "layers.0.1", "layers.1.0", "layers.1.1", "last")
    found = module_parts(Own(), [torch.empty(1, 4)])
    assert [part.modules for part in found] == [
        ("first",),
        ("layers.0.0", "layers.0.1"),
        ("layers.1.0", "layers.1.1"),
        ("last",),
    ]
    assert [part.shape for part in found] == [(8,), (16,), (16,), (2,)]  # the sum belongs to the last block


@pytest.mark.parametrize("name", TASKS)
def test_every_task_names_its_blocks(name):
    assert len(task_workload(TASKS[name]()).parts) >= 3
