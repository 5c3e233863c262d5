"""CPU implementations of kernels that PyTorch provides only for CUDA."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

_cpu_flash_attention: Any = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default
_cpu_flash_attention_backward: Any = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward.default


# --- attention --------------------------------------------------------------------------------------------------------


def flash_attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    dropout: float = 0.0,
    causal: bool = False,
    debug: bool = False,
    *,
    scale: Any = None,
) -> tuple[Any, ...]:
    """Implement `_scaled_dot_product_flash_attention`. Outputs that the CPU does not use are empty."""
    out, logsumexp = _cpu_flash_attention(q, k, v, dropout, causal, scale=scale)
    placeholder = torch.empty((), dtype=torch.int64)
    return out, logsumexp, placeholder, placeholder, q.shape[2], k.shape[2], placeholder, placeholder, torch.empty(())


def flash_attention_backward(
    grad: Tensor,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    out: Tensor,
    logsumexp: Tensor,
    cum_seq_q: Tensor,
    cum_seq_k: Tensor,
    max_q: int,
    max_k: int,
    dropout: float,
    causal: bool,
    seed: Tensor,
    offset: Tensor,
    *,
    scale: Any = None,
) -> tuple[Tensor, ...]:
    """Return flash attention's gradients for the queries, keys and values, computed on the CPU."""
    gradients: tuple[Tensor, ...] = _cpu_flash_attention_backward(
        grad, q, k, v, out, logsumexp, dropout, causal, scale=scale
    )
    return gradients


def efficient_attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    bias: Tensor | None,
    logsumexp: bool,
    dropout: float = 0.0,
    causal: bool = False,
    *,
    scale: Any = None,
) -> tuple[Tensor, ...]:
    """Implement `_scaled_dot_product_efficient_attention`. The unused dropout RNG outputs are empty."""
    placeholder = torch.empty((), dtype=torch.int64)
    return (*_cpu_flash_attention(q, k, v, dropout, causal, attn_mask=bias, scale=scale), placeholder, placeholder)


def efficient_attention_backward(
    grad: Tensor,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    bias: Tensor | None,
    out: Tensor,
    logsumexp: Tensor,
    seed: Tensor,
    offset: Tensor,
    dropout: float,
    grad_input_mask: list[bool],
    causal: bool = False,
    *,
    scale: Any = None,
) -> tuple[Tensor | None, ...]:
    """Return the gradients of the queries, keys and values, and None for the bias."""
    gradients = _cpu_flash_attention_backward(
        grad, q, k, v, out, logsumexp, dropout, causal, attn_mask=bias, scale=scale
    )
    return (*gradients, None)


# --- SyncBatchNorm ---


def _broadcast_channels(value: Tensor, like: Tensor) -> Tensor:
    """Reshape a (C,) tensor to broadcast against the (N, C, ...) tensor `like`."""
    return value.view(1, -1, *(1,) * (like.dim() - 2))


def _sum_per_channel(batch: Tensor) -> Tensor:
    """Sum over all dimensions except the channel dimension."""
    return batch.sum([dim for dim in range(batch.dim()) if dim != 1])


def batch_norm_stats(batch: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    """Mean, and 1 / sqrt(variance + eps), of each channel."""
    upcast = batch.float() if batch.dtype in (torch.float16, torch.bfloat16) else batch
    dims = [dim for dim in range(batch.dim()) if dim != 1]
    variance, mean = torch.var_mean(upcast, dims, correction=0)
    return mean, torch.rsqrt(variance + eps)


def batch_norm_gather_stats_with_counts(
    batch: Tensor,
    mean: Tensor,
    invstd: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    momentum: float,
    eps: float,
    counts: Tensor,
) -> tuple[Tensor, Tensor]:
    """Combine per-rank statistics of shape (ranks, C) into the global mean and inverse std."""
    counts = counts.to(mean.dtype).view(-1, 1)
    total = counts.sum()
    global_mean = (mean * counts).sum(0) / total
    variance = ((invstd**-2 - eps + (mean - global_mean) ** 2) * counts).sum(0) / total
    if running_mean is not None:
        running_mean.lerp_(global_mean.to(running_mean.dtype), momentum)
    if running_var is not None:
        running_var.lerp_((variance * total / (total - 1)).to(running_var.dtype), momentum)
    return global_mean, torch.rsqrt(variance + eps)


def batch_norm_elemt(
    batch: Tensor, weight: Tensor | None, bias: Tensor | None, mean: Tensor, invstd: Tensor, eps: float
) -> Tensor:
    """Normalize `batch` with the given statistics and apply the affine transform."""
    result = (batch - _broadcast_channels(mean, batch)) * _broadcast_channels(invstd, batch)
    if weight is not None:
        result = result * _broadcast_channels(weight, batch)
    if bias is not None:
        result = result + _broadcast_channels(bias, batch)
    return result.to(batch.dtype)


def batch_norm_backward_reduce(
    grad: Tensor, batch: Tensor, mean: Tensor, invstd: Tensor, weight: Tensor | None, *grad_input_mask: bool
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the two per-channel gradient sums to all-reduce, and the weight and bias gradients."""
    total = _sum_per_channel(grad.to(mean.dtype))
    moment = _sum_per_channel(grad * (batch - _broadcast_channels(mean, batch)))
    dtype = mean.dtype if weight is None else weight.dtype
    return total, moment, (moment * invstd).to(dtype), total.to(dtype)


def batch_norm_backward_elemt(
    grad: Tensor,
    batch: Tensor,
    mean: Tensor,
    invstd: Tensor,
    weight: Tensor | None,
    total: Tensor,
    moment: Tensor,
    count: Tensor,
) -> Tensor:
    """Return the input gradient of batch norm from the all-reduced sums."""
    total_count = count.sum()
    centred = (batch - _broadcast_channels(mean, batch)) * _broadcast_channels(invstd**2 * moment / total_count, batch)
    scale = invstd if weight is None else invstd * weight
    return ((grad - _broadcast_channels(total / total_count, batch) - centred) * _broadcast_channels(scale, batch)).to(
        batch.dtype
    )


# --- matmuls with an output dtype ---


def _with_out_dtype(matmul: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def run(*args: Any, **kwargs: Any) -> Tensor:
        *tensors, dtype = args
        return matmul(*(tensor.to(dtype) for tensor in tensors), **kwargs)

    return run


KERNELS: dict[str, Callable[..., Any]] = {
    "aten::_scaled_dot_product_flash_attention": flash_attention,
    "aten::_scaled_dot_product_flash_attention_backward": flash_attention_backward,
    "aten::_scaled_dot_product_efficient_attention": efficient_attention,
    "aten::_scaled_dot_product_efficient_attention_backward": efficient_attention_backward,
    "aten::batch_norm_stats": batch_norm_stats,
    "aten::batch_norm_gather_stats_with_counts": batch_norm_gather_stats_with_counts,
    "aten::batch_norm_elemt": batch_norm_elemt,
    "aten::batch_norm_backward_reduce": batch_norm_backward_reduce,
    "aten::batch_norm_backward_elemt": batch_norm_backward_elemt,
    "aten::mm.dtype": _with_out_dtype(torch.mm),
    "aten::bmm.dtype": _with_out_dtype(torch.bmm),
    "aten::addmm.dtype": _with_out_dtype(torch.addmm),
    "aten::baddbmm.dtype": _with_out_dtype(torch.baddbmm),
    "aten::record_stream": lambda tensor, stream: None,
}
"""CPU implementations of CUDA-only kernels, keyed by operator name and overload."""


# --- kernel selection ---


def ctc_loss(
    log_probs: Tensor,
    targets: Tensor,
    input_lengths: Tensor,
    target_lengths: Tensor,
    blank: int = 0,
    reduction: int = 1,
    zero_infinity: bool = False,
) -> Tensor:
    """Call `ctc_loss` with the lengths as lists.

    The lengths may be on another device, which PyTorch does not handle under a dispatch mode.
    """
    lengths = input_lengths.tolist(), target_lengths.tolist()
    loss: Tensor = torch.ops.aten.ctc_loss.IntList(log_probs, targets, *lengths, blank, reduction, zero_infinity)
    return loss


def attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    mask: Tensor | None = None,
    dropout: float = 0.0,
    causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor:
    """Run `scaled_dot_product_attention` with the kernel a GPU would select, fused if possible."""
    backends = torch.backends.cuda
    fused = backends.flash_sdp_enabled() or backends.mem_efficient_sdp_enabled() or backends.cudnn_sdp_enabled()
    fits = q.dim() == k.dim() == v.dim() == 4 and q.shape[-1] == v.shape[-1] and q.numel() and k.numel()
    same_heads = q.shape[:-2] == k.shape[:-2] == v.shape[:-2]
    if not (fused and fits and same_heads) or dropout or (mask is not None and mask.requires_grad):
        result: Tensor = torch._scaled_dot_product_attention_math(
            q, k, v, mask, dropout, causal, scale=scale, enable_gqa=enable_gqa
        )[0]
        return result
    ops: Any = torch.ops.aten
    if mask is None and q.dtype in (torch.float16, torch.bfloat16):
        fast: Tensor = ops._scaled_dot_product_flash_attention(q, k, v, dropout, causal, scale=scale)[0]
        return fast
    if mask is not None and mask.dtype is torch.bool:
        mask = torch.zeros_like(mask, dtype=q.dtype).masked_fill_(~mask, float("-inf"))
    grad = q.requires_grad or k.requires_grad or v.requires_grad
    efficient: Tensor = ops._scaled_dot_product_efficient_attention(q, k, v, mask, grad, dropout, causal, scale=scale)[
        0
    ]
    return efficient
