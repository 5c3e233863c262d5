"""Tests of the transformer models: attention, causality, RoPE and tied LM heads."""

import pytest
import torch
from torch.nn import functional as F

from geartrain.simulator.models.tracing.model_preset import classification_loss
from geartrain.simulator.models.tracing.traceable_model import Model
from geartrain.simulator.models.tracing.traceable_model import trace_model as traced_model
from geartrain.simulator.models.workload_options import WorkloadOptions
from geartrain.tasks.models.attention import SelfAttention
from geartrain.tasks.models.gpt2 import GPT2Size, gpt2
from tests.llama import LlamaSize, RotaryEmbedding, llama

SMALL_LLAMA = {
    "hidden_size": 8,
    "num_layers": 2,
    "num_heads": 2,
    "intermediate_size": 12,
    "vocab_size": 11,
    "seq_len": 6,
}
TOKENS = torch.tensor([[3, 1, 4, 1, 5, 9]])


def small_gpt2(**more):
    return gpt2(GPT2Size(hidden_size=8, num_layers=2, num_heads=2, vocab_size=11, seq_len=6, dropout=0.0, **more))


def small_llama(**more):
    return llama(LlamaSize(**{**SMALL_LLAMA, **more}))


@pytest.fixture(autouse=True)
def seeded():
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        yield


def test_attention_matches_torch_sdpa():
    attention, x = SelfAttention(8, 2, seq_len=6), torch.randn(3, 5, 8)
    q, k, v = (
        part(x).unflatten(-1, (2, 4)).transpose(1, 2) for part in (attention.query, attention.key, attention.value)
    )
    attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
    expected = attention.out(attended.transpose(1, 2).flatten(2))
    torch.testing.assert_close(attention(x), expected)


def test_fused_attention_matches_explicit():
    explicit, fused = (SelfAttention(8, 4, seq_len=5, fused=fused) for fused in (False, True))
    fused.load_state_dict(explicit.state_dict())
    x = torch.randn(3, 5, 8)
    torch.testing.assert_close(explicit(x), fused(x))


def test_fused_attention_does_not_materialize_scores():
    """Only FLOPs stay quadratic in seq_len, with factors 4 (forward), 8 (backward) and 2 (recomputed)."""
    length, width, depth = 64, 16, 2
    shape = {"hidden_size": width, "seq_len": length}
    explicit = traced(lambda: small_llama(**shape), length)
    fused = traced(lambda: small_llama(**shape, fused=True), length)
    # Each of the two heads saves one sum per row instead of the row.
    saved = 2 * length * (length - 1) * 4
    assert total(fused, "activation") == total(explicit, "activation") - depth * saved
    kernels = [k for layer in fused.layers for k in (*layer.forward_kernels, *layer.backward_kernels)]
    flash = [k.flop[1] for k in kernels if "flash" in k.op]
    assert flash == [4 * length**2 * width, 10 * length**2 * width] * depth
    assert total(fused, "recomputed_flop") == depth * 2 * length**2 * width


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("make", [small_gpt2, small_llama])
def test_matmul_flops_match_formula(make, fused):
    """Expect 6 N + 12 L H Q T FLOPs per token, where N counts only matmul weights."""
    width, length, depth, vocabulary = 8, 6, 2, 11
    workload = traced(lambda: make(fused=fused), length)
    found = sum(
        kernel.count * kernel.flop[1]
        for layer in workload.layers
        for kernel in (*layer.forward_kernels, *layer.backward_kernels)
        if kernel.op.split(".")[1] in ("mm", "addmm", "bmm") or "flash" in kernel.op
    )
    inner = 2 * 4 * width if make is small_gpt2 else 3 * 12
    multiplied = depth * (4 * width**2 + inner * width) + vocabulary * width
    by_hand = length * (6 * multiplied + 12 * depth * width * length)
    assert found - total(workload, "recomputed_flop") == pytest.approx(by_hand, rel=1e-12)


def traced(make, length):
    with torch.device("meta"):
        model = Model(module=make(), inputs=[torch.empty(1, length, dtype=torch.long)], loss=classification_loss)
    return traced_model(model, WorkloadOptions(), name="small", source="chosen")


def total(workload, field):
    return sum(getattr(layer, field) for layer in workload.layers)


@pytest.mark.parametrize("make", [small_gpt2, small_llama])
def test_later_token_does_not_affect_earlier_logits(make):
    model, other = make(), TOKENS.clone()
    other[0, 4] = 2
    before, after = model(TOKENS), model(other)
    assert torch.equal(before[:, :4], after[:, :4])
    assert not torch.equal(before[:, 4], after[:, 4])
    assert before.shape == (1, 6, 11)


def test_rope_scores_depend_only_on_relative_position():
    rotary = RotaryEmbedding(4, 9)
    q, k = (torch.randn(4).expand(9, 4) for _ in range(2))
    products = rotary(q) @ rotary(k).T
    for distance in (-3, 0, 2):
        diagonal = products.diagonal(distance)
        torch.testing.assert_close(diagonal, diagonal[:1].expand_as(diagonal))
    torch.testing.assert_close(rotary(q).norm(dim=-1), q.norm(dim=-1))
    assert torch.equal(rotary(q)[0], q[0])


def test_a_tied_head_is_the_embedding():
    tied, untied = small_gpt2(), small_gpt2(tie_embeddings=False)
    assert tied.head.weight is tied.embedding.token.weight
    numels = [sum(p.numel() for p in model.parameters()) for model in (tied, untied)]
    assert numels[1] - numels[0] == 11 * 8


def test_initial_gpt2_predictions_are_near_uniform():
    model = gpt2(
        GPT2Size(hidden_size=64, num_layers=4, num_heads=4, vocab_size=11, seq_len=6, dropout=0.0, tie_embeddings=False)
    )
    loss = F.cross_entropy(model(TOKENS)[0], TOKENS[0])
    assert float(loss.detach()) == pytest.approx(torch.tensor(11.0).log().item(), abs=0.15)
