"""Activation checkpointing of models from Transformers, whose blocks share a key/value cache."""

import copy

import pytest
import torch

from geartrain.common.errors import StrategyError
from geartrain.core.layout import BlockPlan, ParallelLayout
from geartrain.strategies.activation_checkpointing.recomputation import apply_activation_checkpointing

pytestmark = pytest.mark.extended

TOKENS = torch.arange(8).view(2, 4)


def plain_and_checkpointed_llama():
    transformers = pytest.importorskip("transformers")
    config = transformers.LlamaConfig(
        vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=2, num_attention_heads=2
    )
    plain = transformers.LlamaModel(config)
    checkpointed = copy.deepcopy(plain)
    layout = ParallelLayout(mesh=(("dp", 1),), default=BlockPlan(activation_checkpoint="full"))
    apply_activation_checkpointing(checkpointed, ["layers.1"], layout, changed_buffers=())
    return plain, checkpointed


def test_a_cache_that_only_earlier_blocks_filled_changes_no_gradient():
    gradients = []
    for model in plain_and_checkpointed_llama():
        model(TOKENS, use_cache=True).last_hidden_state.sum().backward()
        gradients.append([parameter.grad for parameter in model.parameters()])
    torch.testing.assert_close(*gradients)


def test_a_prefix_in_the_cache_is_rejected_rather_than_dropped():
    plain, checkpointed = plain_and_checkpointed_llama()
    prefix = plain(TOKENS, use_cache=True).cache
    with pytest.raises(StrategyError):
        checkpointed(TOKENS[:, :1], cache=prefix)


@torch.no_grad()
def test_generation_keeps_its_cache():
    outputs = []
    for model in plain_and_checkpointed_llama():
        cache = model(TOKENS, use_cache=True).cache
        outputs.append(model(TOKENS[:, :1], cache=cache).last_hidden_state)
    torch.testing.assert_close(*outputs)
