"""The costs of GPU kernels that PyTorch lacks: FlashAttention, 4-bit matmuls, and fused experts and Mamba layers.

They are traced only if a job asks for them. They have the matmuls and saved tensors of the kernels, not their values.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.simulator.workload.low_precision import BITSANDBYTES_QUANTIZERS

_ATTENTION_NAME = "geartrain_fused"
_WEIGHTS_PER_SCALE = 64
_Matmul = Callable[[Tensor, Tensor], Tensor]


def use_flash_attention(model: Any) -> None:
    """Make the traced FLOPs and memory of a Transformers model's attention layers match FlashAttention."""
    import transformers

    has_window = any(getattr(model.config, key, None) for key in ("sliding_window", "attention_chunk_size"))
    if vars(model.config).get("_attn_implementation_internal") == "sdpa" and not has_window:
        return  # SDPA selects that kernel itself
    transformers.AttentionInterface.register(_ATTENTION_NAME, _fused_attention)
    transformers.AttentionMaskInterface.register(_ATTENTION_NAME, _placeholder_attention_mask)
    model.set_attn_implementation(_ATTENTION_NAME)


def use_expert_and_mamba_kernels(model: nn.Module) -> None:
    """Trace MoE experts as grouped matmuls over their routed tokens, and Mamba-2 layers as a fused chunked scan."""
    for module in model.modules():
        class_name = type(module).__name__
        if class_name == "Llama4TextMoe":  # Transformers sends every token through all of its experts
            vars(module)["forward"] = MethodType(_llama4_moe_forward, module)
        elif class_name == "Llama4TextExperts" or (hasattr(module, "has_gate") and hasattr(module, "is_transposed")):
            vars(module)["forward"] = MethodType(_grouped_experts_forward, module)
        elif class_name.endswith("Mamba2Mixer"):
            vars(module)["forward"] = MethodType(_mamba2_forward, module)


@contextmanager
def unchunked_expert_sums() -> Iterator[None]:
    """Make Transformers add the outputs of experts in one piece. A trace needs the same kernels at every batch size."""
    moe: Any = sys.modules.get("transformers.integrations.moe")
    original = getattr(moe, "_weighted_sum", None)
    if original is None:
        yield
        return
    vars(moe)["_weighted_sum"] = partial(original, chunk_bytes=sys.maxsize)
    try:
        yield
    finally:
        vars(moe)["_weighted_sum"] = original


def _placeholder_attention_mask(batch_size: int, q_length: int, kv_length: int, **unused_settings: Any) -> Tensor:
    """Return an attention mask that takes no memory, for models that read its shape."""
    return torch.empty((), dtype=torch.bfloat16, device="meta").expand(batch_size, 1, q_length, kv_length)


def _fused_attention(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, attention_mask: Any = None, **settings: Any
) -> tuple[Tensor, None]:
    """Stand in for FlashAttention on meta tensors `(batch, heads, seq_len, head_dim)`.

    Unlike SDPA, that kernel needs no mask, skips keys outside a sliding window, and supports soft-capping and sinks.
    """
    seq_len = query.shape[2]
    window = settings.get("sliding_window") or seq_len
    if window < seq_len:
        compressed_keys = key.shape[2] - seq_len
        keys_per_query = window - window**2 // (2 * seq_len) + compressed_keys // 2
        key = key[:, :, :keys_per_query]
        value = value[:, :, :keys_per_query]
    if (sinks := settings.get("s_aux")) is not None:
        key = key + sinks.sum()  # gives the sinks a gradient
    causal = window >= seq_len and getattr(module, "is_causal", True)
    output = F.scaled_dot_product_attention(query, key, value, dropout_p=settings.get("dropout", 0.0), is_causal=causal)
    return output.transpose(1, 2), None


def _grouped_experts_forward(experts: Any, tokens: Tensor, expert_ids: Tensor, routing_weights: Tensor) -> Tensor:
    """Apply experts to `tokens` of shape `(tokens, hidden_size)`. The routing tensors are `(tokens, top_k)`."""
    top_k = expert_ids.shape[-1]
    sorted_ids, order = expert_ids.flatten().sort()
    routed = tokens.index_select(0, order // top_k)
    if hasattr(experts, "gate_up_proj"):
        gate, up = _grouped_linear(experts, "gate_up_proj", routed, sorted_ids).chunk(2, dim=-1)
        hidden = F.silu(gate) * up
    else:
        hidden = F.silu(_grouped_linear(experts, "up_proj", routed, sorted_ids))
    outputs = _grouped_linear(experts, "down_proj", hidden, sorted_ids).index_select(0, order)
    weighted = outputs.view(len(tokens), top_k, -1) * routing_weights.to(tokens.dtype).view(-1, top_k, 1)
    return weighted.sum(1)


def _grouped_linear(experts: Any, weight_name: str, inputs: Tensor, expert_ids: Tensor) -> Tensor:
    weight = getattr(experts, weight_name)
    offsets = expert_ids.new_empty(len(weight), dtype=torch.int32)
    matmul = partial(F.grouped_mm, offs=offsets)
    if not getattr(experts, "is_transposed", True):
        weight = weight.mT
    output = frozen_matmul(inputs.to(weight.dtype), weight, matmul, getattr(experts, "quantizer", ""))
    bias = getattr(experts, f"{weight_name}_bias", None)
    return output if bias is None else output + bias.index_select(0, expert_ids)


def _llama4_moe_forward(moe: Any, hidden_states: Tensor) -> tuple[Tensor, Tensor]:
    tokens = hidden_states.flatten(0, -2)
    scores, logits = moe.router(tokens)
    routing_weights, expert_ids = scores.topk(moe.top_k)
    return moe.experts(tokens, expert_ids, routing_weights) + moe.shared_expert(tokens), logits


def _mamba2_forward(mixer: Any, hidden_states: Tensor, *unused_args: Any, **unused_settings: Any) -> Tensor:
    scan: Any = _FusedMamba2Scan.apply
    parameters = [parameter for name, parameter in mixer.named_parameters() if "_proj." not in name]
    output: Tensor = mixer.out_proj(scan(mixer, mixer.in_proj(hidden_states), *parameters))
    return output


class _FusedMamba2Scan(torch.autograd.Function):
    """Mamba-2's convolution, scan and gated norm (Dao and Gu 2024, arXiv 2405.21060), which save only their input."""

    @staticmethod
    def forward(ctx: Any, mixer: Any, projected: Tensor, *parameters: Tensor) -> Tensor:
        ctx.mixer = mixer
        ctx.save_for_backward(projected, *parameters)
        return _run_chunked_scan_proxy_ops(mixer, projected)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        for _ in range(3):  # the recomputation, and two gradients per matmul
            _run_chunked_scan_proxy_ops(ctx.mixer, ctx.saved_tensors[0])
        return None, *map(torch.empty_like, ctx.saved_tensors)


def _run_chunked_scan_proxy_ops(mixer: Any, projected: Tensor) -> Tensor:
    """Run operators with the sizes of Mamba-2's kernels, and return `(batch, seq_len, intermediate_size)`."""
    batch, seq_len, _ = projected.shape
    num_chunks = batch * mixer.n_groups * -(-seq_len // mixer.chunk_size)
    F.silu(projected[..., : mixer.conv_dim])  # the short convolution is one pass over memory
    inputs = projected.new_empty(num_chunks, mixer.chunk_size, mixer.intermediate_size // mixer.n_groups)
    state_weights = projected.new_empty(num_chunks, mixer.chunk_size, mixer.ssm_state_size)
    chunk_states = (state_weights.mT @ inputs).cumsum(0)
    within_chunks = state_weights @ state_weights.mT @ inputs
    torch.baddbmm(within_chunks, state_weights, chunk_states)
    gate = projected[..., : mixer.intermediate_size]
    return gate * torch.empty_like(gate)


class _QuantizedMatmul(torch.autograd.Function):
    """`matmul(x, weight)`, which dequantizes its 4-bit weight in forward, and again in backward."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, matmul: _Matmul, quantizer: str) -> Tensor:
        ctx.save_for_backward(weight)
        ctx.matmul = matmul
        ctx.quantizer = quantizer
        return matmul(x, _dequantize(weight, quantizer))

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None, None, None]:
        weight = _dequantize(ctx.saved_tensors[0], ctx.quantizer)
        return ctx.matmul(grad_outputs[0], weight.mT), None, None, None


def _dequantize(weight: Tensor, quantizer: str) -> Tensor:
    """Return a new tensor shaped like `weight`, from a kernel that reads 4 bits per element."""
    if quantizer in BITSANDBYTES_QUANTIZERS:  # two small kernels first restore the 8-bit scales
        weight.new_empty(weight.numel() // _WEIGHTS_PER_SCALE, dtype=torch.uint8).float().add_(1.0)
    ratio = 2 * weight.element_size()
    packed = weight.new_empty(-(-weight.numel() // ratio))
    return packed.repeat(ratio)[: weight.numel()].view(weight.shape)


def frozen_matmul(x: Tensor, weight: Tensor, matmul: _Matmul, quantizer: str) -> Tensor:
    """Return `matmul(x, weight)` for a weight `(..., in, out)` in the format `quantizer`, if there is one."""
    if not quantizer or weight.requires_grad:  # PEFT adds the adapters of experts to a 16-bit copy of them
        return matmul(x, weight)
    quantized_matmul: Any = _QuantizedMatmul.apply
    output: Tensor = quantized_matmul(x.to(weight.dtype), weight, matmul, quantizer)
    return output.to(x.dtype)
