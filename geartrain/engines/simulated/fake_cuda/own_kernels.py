"""Kernels that PyTorch has for CUDA and not for the CPU. They get and return CPU tensors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

_flash: Any = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default
_flash_backward: Any = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward.default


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
    """As `_scaled_dot_product_flash_attention`; what the CPU does not need comes back empty."""
    out, logsumexp = _flash(q, k, v, dropout, causal, scale=scale)
    none = torch.empty((), dtype=torch.int64)
    return out, logsumexp, none, none, q.shape[2], k.shape[2], none, none, torch.empty(())


def flash_attention_backward(
    grad: Tensor,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    out: Tensor,
    logsumexp: Tensor,
    first_q: Tensor,
    first_k: Tensor,
    most_q: int,
    most_k: int,
    dropout: float,
    causal: bool,
    seed: Tensor,
    offset: Tensor,
    *,
    scale: Any = None,
) -> tuple[Tensor, ...]:
    """Gradients of queries, keys and values."""
    gradients: tuple[Tensor, ...] = _flash_backward(grad, q, k, v, out, logsumexp, dropout, causal, scale=scale)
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
    """As `_scaled_dot_product_efficient_attention`; numbers for dropout, which there is none of, are empty."""
    none = torch.empty((), dtype=torch.int64)
    return (*_flash(q, k, v, dropout, causal, attn_mask=bias, scale=scale), none, none)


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
    wanted: list[bool],
    causal: bool = False,
    *,
    scale: Any = None,
) -> tuple[Tensor | None, ...]:
    """Gradients of queries, keys and values; none of the bias."""
    gradients = _flash_backward(grad, q, k, v, out, logsumexp, dropout, causal, attn_mask=bias, scale=scale)
    return (*gradients, None)  # of the bias


# --- batch norm over ranks --------------------------------------------------------------------------------------------


def _channels(value: Tensor, like: Tensor) -> Tensor:
    """A value per channel, to go with a batch."""
    return value.view(1, -1, *(1,) * (like.dim() - 2))


def _sum(batch: Tensor) -> Tensor:
    """Over everything but the channels."""
    return batch.sum([dim for dim in range(batch.dim()) if dim != 1])


def batch_norm_stats(batch: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    """Mean, and 1 / sqrt(variance + eps), of each channel."""
    wide = batch.float() if batch.dtype in (torch.float16, torch.bfloat16) else batch
    dims = [dim for dim in range(batch.dim()) if dim != 1]
    variance, mean = torch.var_mean(wide, dims, correction=0)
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
    """The same over all ranks, from a row of each."""
    counts = counts.to(mean.dtype).view(-1, 1)
    total = counts.sum()
    middle = (mean * counts).sum(0) / total
    variance = ((invstd**-2 - eps + (mean - middle) ** 2) * counts).sum(0) / total
    if running_mean is not None:
        running_mean.lerp_(middle.to(running_mean.dtype), momentum)
    if running_var is not None:
        running_var.lerp_((variance * total / (total - 1)).to(running_var.dtype), momentum)
    return middle, torch.rsqrt(variance + eps)


def batch_norm_elemt(
    batch: Tensor, weight: Tensor | None, bias: Tensor | None, mean: Tensor, invstd: Tensor, eps: float
) -> Tensor:
    """The normalised batch."""
    result = (batch - _channels(mean, batch)) * _channels(invstd, batch)
    if weight is not None:
        result = result * _channels(weight, batch)
    if bias is not None:
        result = result + _channels(bias, batch)
    return result.to(batch.dtype)


def batch_norm_backward_reduce(
    grad: Tensor, batch: Tensor, mean: Tensor, invstd: Tensor, weight: Tensor | None, *wanted: bool
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Sums over a rank's gradients that all ranks add up; gradients of weight and bias."""
    total = _sum(grad.to(mean.dtype))
    moment = _sum(grad * (batch - _channels(mean, batch)))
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
    """The batch's gradient, from the sums of all ranks."""
    number = count.sum()
    centred = (batch - _channels(mean, batch)) * _channels(invstd**2 * moment / number, batch)
    scale = invstd if weight is None else invstd * weight
    return ((grad - _channels(total / number, batch) - centred) * _channels(scale, batch)).to(batch.dtype)


# --- products with another type for the result ------------------------------------------------------------------------


def _typed(product: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def run(*args: Any, **kwargs: Any) -> Tensor:
        *tensors, dtype = args
        return product(*(one.to(dtype) for one in tensors), **kwargs)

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
    "aten::mm.dtype": _typed(torch.mm),
    "aten::bmm.dtype": _typed(torch.bmm),
    "aten::addmm.dtype": _typed(torch.addmm),
    "aten::baddbmm.dtype": _typed(torch.baddbmm),
    "aten::record_stream": lambda tensor, stream: None,
}
"""By name and overload."""


# --- which attention --------------------------------------------------------------------------------------------------


def ctc_loss(
    log_probs: Tensor,
    targets: Tensor,
    input_lengths: Tensor,
    target_lengths: Tensor,
    blank: int = 0,
    reduction: int = 1,
    zero_infinity: bool = False,
) -> Tensor:
    """`ctc_loss` with its lengths as numbers: they may lie on another device, which PyTorch forgets under a watcher."""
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
    """`scaled_dot_product_attention` by the kernel that a device would use: a fused one where it fits."""
    switches = torch.backends.cuda
    fused = switches.flash_sdp_enabled() or switches.mem_efficient_sdp_enabled() or switches.cudnn_sdp_enabled()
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
