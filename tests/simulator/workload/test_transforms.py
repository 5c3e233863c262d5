"""Tests of the dtype and checkpointing transforms against traces of the equivalent models."""

import math
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop

from geartrain.common.errors import ConfigurationError
from geartrain.simulator.memory import peak_bytes_at_batch_size
from geartrain.simulator.models.tracing.model_preset import classification_loss
from geartrain.simulator.models.tracing.traceable_model import adamw
from geartrain.simulator.workload.transforms import (
    with_activation_checkpointing,
    with_dtype,
    with_master_weights,
    with_zipf_embedding_lookups,
)
from geartrain.tasks.models.dlrm import DLRM, DLRMSize
from geartrain.tasks.models.gpt2 import GPT2Size, gpt2
from geartrain.tasks.models.resnet import BasicBlock
from tests.llama import LlamaSize, llama
from tests.raising import raises_unknown_name
from tests.tracing import trace_workload

TOKENS = torch.empty(1, 12, dtype=torch.long)
LLAMA = LlamaSize(
    hidden_size=16, num_layers=3, num_heads=4, intermediate_size=24, vocab_size=37, seq_len=12, num_kv_heads=2
)
GPT = GPT2Size(hidden_size=16, num_layers=3, num_heads=4, vocab_size=37, seq_len=12, dropout=0.0)


def traced(model, inputs=TOKENS, **more):
    return trace_workload(model, [inputs], classification_loss, name="small", source="chosen", optimizer=adamw, **more)


def total(workload, *fields):
    return sum(getattr(layer, field) for layer in workload.layers for field in fields)


def total_of(layer, *fields):
    return sum(getattr(layer, field) for field in fields)


def on_meta(make):
    with torch.device("meta"):
        return make()


MODELS = {
    "llama": lambda: llama(LLAMA),
    "gpt2": lambda: gpt2(GPT),
}


@pytest.mark.extended
@pytest.mark.parametrize("make", MODELS.values(), ids=MODELS)
def test_bf16_transform_matches_traced_bf16_model(make):
    changed = with_dtype(traced(on_meta(make)), "bf16")
    real = traced(on_meta(make).to(torch.bfloat16))
    assert (changed.dtype, changed.element_size, changed.gradient_bytes) == ("bf16", 2, real.gradient_bytes)
    for mine, its in zip(changed.layers, real.layers, strict=True):
        if "norm" in mine.name:  # PyTorch upcasts in norms, which the transform does not model
            continue
        for field in ("forward_flop", "backward_flop", "num_kernels", "num_backward_kernels"):
            assert getattr(mine, field) == getattr(its, field), (mine.name, field)
        for field in ("forward_bytes", "backward_bytes", "forward_fixed_bytes", "backward_fixed_bytes"):
            assert getattr(mine, field) == pytest.approx(getattr(its, field), rel=1e-9), (mine.name, field)
        assert [kernel.dtypes for kernel in mine.forward_kernels] == [kernel.dtypes for kernel in its.forward_kernels]
        assert [kernel.dtype for kernel in mine.backward_kernels] == [kernel.dtype for kernel in its.backward_kernels]
    everything = ("forward_bytes", "backward_bytes", "forward_fixed_bytes", "backward_fixed_bytes")
    norms = sum(total_of(layer, *everything) for layer in real.layers if "norm" in layer.name)
    assert abs(total(changed, *everything) - total(real, *everything)) < norms
    # In the traced model, token ids keep their dtype.
    kept = [sum(layer.activation for layer in one.layers if "norm" not in layer.name) for one in (changed, real)]
    assert kept[0] == pytest.approx(kept[1], rel=0.05)


@pytest.mark.extended
def test_mixed_precision_keeps_sixteen_bytes_a_parameter_under_adamw():
    mixed, short = (with_dtype(traced(on_meta(MODELS["llama"])), dtype) for dtype in ("bf16_mixed", "bf16"))
    numel = mixed.num_parameters
    kept = mixed.element_size * (1 + 1 + mixed.optimizer_state)  # parameters, gradients, state
    assert (mixed.dtype, mixed.gradient_dtype, mixed.gradient_bytes) == ("bf16", "fp32", 4 * numel)
    assert kept == pytest.approx(16, abs=0.01)
    # Each parameter is read in four bytes and written in two once in forward, and its gradient the other way round.
    for way in ("forward", "backward"):
        casts = total(mixed, f"{way}_fixed_bytes") - total(short, f"{way}_fixed_bytes")
        assert casts == 6 * numel
    assert total(mixed, "num_kernels") - total(short, "num_kernels") == len(mixed.parameters)
    assert mixed.model_flop == short.model_flop
    if short.memory is not None:
        assert [line[0] for line in mixed.memory.forward] == [line[0] + 2 * numel for line in short.memory.forward]


def test_tf32_applies_only_to_matmuls():
    plain = traced(on_meta(MODELS["llama"]))
    changed = with_dtype(plain, "tf32")
    assert (changed.dtype, changed.gradient_dtype, changed.gradient_bytes) == ("tf32", "fp32", plain.gradient_bytes)
    kernels = [kernel for layer in changed.layers for kernel in (*layer.forward_kernels, *layer.backward_kernels)]
    assert {kernel.op.split(".")[1] for kernel in kernels if kernel.dtype == "tf32"} == {"mm", "bmm"}
    assert total(changed, "forward_bytes") == total(plain, "forward_bytes")


def test_invalid_dtype_conversion_raises():
    plain = traced(nn.Linear(4, 2), torch.empty(1, 4))
    assert with_dtype(plain, "fp32") is plain
    with raises_unknown_name("workload dtype", "bf61", closest="bf16"):
        with_dtype(plain, "bf61")
    with pytest.raises(ConfigurationError, match=r"bf16.*fp32.*fp16"):
        with_dtype(with_dtype(plain, "bf16"), "fp16")


def test_half_precision_halves_totals_without_kernel_lists():
    plain = traced(nn.Linear(4, 2), torch.empty(1, 4))
    bare = replace(
        plain, layers=tuple(replace(layer, forward_kernels=(), backward_kernels=()) for layer in plain.layers)
    )
    assert total(with_dtype(bare, "fp16"), "forward_bytes") == total(plain, "forward_bytes") / 2
    assert with_master_weights(with_dtype(bare, "fp16")).layers[0].forward_kernels == ()


class CheckpointedBlock(nn.Module):
    """Wraps a block in `torch.utils.checkpoint`."""

    def __init__(self, block, nested):
        super().__init__()
        self.block = block
        self.nested = nested

    def forward(self, x):
        return checkpoint(self.block, x, use_reentrant=self.nested, preserve_rng_state=False)


def trace_with_torch_checkpoint(make, nested=False):
    model = on_meta(make)
    for name, block in list(model.named_children()):
        if name.startswith("block"):
            setattr(model, name, CheckpointedBlock(block, nested))
    # Recompute entire blocks. By default, PyTorch stops after the last saved tensor.
    with set_checkpoint_early_stop(False):
        return traced(model)


def small_resnet():
    return nn.Sequential(*(BasicBlock(8, 8, 1) for _ in range(3)), nn.Flatten(), nn.Linear(288, 5))


@pytest.mark.extended
@pytest.mark.parametrize("name", MODELS)
def test_checkpointing_costs_match_torch_checkpoint(name):
    make = MODELS[name]
    plain = traced(on_meta(make))
    real = trace_with_torch_checkpoint(make)
    mine = with_activation_checkpointing(plain, "blocks")
    for fields in (("forward_flop",), ("backward_flop",), ("forward_bytes", "forward_fixed_bytes"), ("num_kernels",)):
        assert total(mine, *fields) == pytest.approx(total(real, *fields), rel=1e-6), fields
    assert total(mine, "backward_bytes") == pytest.approx(total(real, "backward_bytes"), rel=0.01)
    # Saved-tensor hooks miss the checkpoint inputs: 12 tokens x 16 features x 4 bytes per block.
    assert total(mine, "activation") == total(real, "activation") + 3 * 12 * 16 * 4
    assert mine.model_flop == pytest.approx(plain.model_flop)
    assert [layer.name for layer in mine.layers] == [layer.name for layer in plain.layers]


@pytest.mark.extended
@pytest.mark.parametrize("name", MODELS)
def test_checkpointing_memory_matches_torch_checkpoint(name):
    """Use reentrant checkpointing: the other variant leaves reference cycles until garbage collection."""
    make = MODELS[name]
    mine = with_activation_checkpointing(traced(on_meta(make)), "blocks")
    real = trace_with_torch_checkpoint(make, nested=True)
    for field in ("backward_fresh", "backward_kept"):
        for samples in (8, 64):
            # Only the reentrant variant keeps the recomputed output of a block: 12 tokens x 16 features x 4 bytes.
            expected = peak_at(getattr(real.memory, field), samples) - samples * 12 * 16 * 4
            assert peak_at(getattr(mine.memory, field), samples) == pytest.approx(expected, rel=0.12), (field, samples)
    held, expected = (
        max(peak_bytes_at_batch_size(layer.backward_held, 64) for layer in one.layers) for one in (mine, real)
    )
    assert held == pytest.approx(expected, rel=0.12)


def peak_at(peak, samples):
    return max(fixed + samples * each for fixed, each in peak)


def test_checkpointed_resnet_saves_block_inputs():
    plain = traced(on_meta(small_resnet), torch.empty(1, 8, 6, 6))
    mine = with_activation_checkpointing(plain, "blocks")
    blocks = [layer for layer in mine.layers if layer.name.partition(".")[0] in "012"]
    assert sum(layer.activation for layer in blocks) == 3 * 8 * 6 * 6 * 4
    assert total(mine, "recomputed_flop") == sum(
        layer.forward_flop for layer in plain.layers if layer.name.partition(".")[0] in "012"
    )


def test_checkpoint_all_includes_non_block_layers_except_loss():
    plain = traced(on_meta(MODELS["gpt2"]))
    some, everything = (with_activation_checkpointing(plain, which) for which in ("blocks", "all"))
    head = next(layer for layer in plain.layers if layer.name == "head")
    assert total(everything, "recomputed_flop") > total(some, "recomputed_flop") + head.forward_flop
    assert total(everything, "activation") < total(some, "activation")
    loss = [layer for layer in everything.layers if layer.name == "(loss)"]
    assert all(layer.recomputed_flop == 0 for layer in loss)


def test_checkpointing_selects_blocks_by_index():
    plain = traced(on_meta(MODELS["gpt2"]))
    mine = with_activation_checkpointing(plain, "0+2")
    assert {layer.name.partition(".")[0] for layer in mine.layers if layer.recomputed_flop} == {"block0", "block2"}


def test_invalid_checkpointing_raises():
    plain = traced(nn.Linear(4, 2), torch.empty(1, 4))
    assert with_activation_checkpointing(plain, "none") is plain
    with pytest.raises(ConfigurationError, match=r"small .*no blocks"):
        with_activation_checkpointing(plain, "blocks")
    with raises_unknown_name("checkpointing mode", "block", closest="blocks"):
        with_activation_checkpointing(plain, "block")


def test_skew_changes_only_embedding_lookups():
    size = DLRMSize(bottom_mlp_sizes=(3, 4), rows_per_table=(50, 60), top_mlp_sizes=(5, 1), lookups=7)
    workload = trace_workload(
        on_meta(lambda: DLRM(size)),
        [torch.empty(1, 3), torch.empty(1, 2, 7, dtype=torch.long)],
        lambda out: out.sum(),
        name="clicks",
        source="chosen",
    )
    skewed = with_zipf_embedding_lookups(workload, 1.1)
    lookups = [kernel.lookup for layer in skewed.layers for kernel in layer.forward_kernels if kernel.lookup]
    assert [(one.rows, one.width, one.per_sample, one.skew) for one in lookups] == [(50, 4, 7, 1.1), (60, 4, 7, 1.1)]
    assert math.isclose(skewed.model_flop, workload.model_flop)
