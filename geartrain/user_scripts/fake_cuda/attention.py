"""CUDA's fused attention kernels on the CPU, and the rules by which PyTorch selects one.

Tensors have shape (batch, heads, length, head size) unless stated otherwise. Whatever a kernel allocates internally is
host memory, so the fake GPU holds no score matrix even where the CPU computes one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from math import inf
from typing import Any

import torch
from torch import Tensor

_aten: Any = torch.ops.aten
_HALF_DTYPES = (torch.float16, torch.bfloat16)
_MAX_FLASH_HEAD_SIZE = 256
_UPPER_LEFT = 1  # the causal masks of the memory-efficient kernel
_LOWER_RIGHT = 2


@dataclass(frozen=True)
class _AttentionCall:
    """The inputs of one fused attention call. `seed` lets backward regenerate the dropout mask."""

    q: Tensor
    k: Tensor
    v: Tensor
    bias: Tensor | None
    dropout: float
    causal: bool
    scale: float | None
    seed: Tensor

    def forward(self) -> tuple[Tensor, Tensor]:
        """Return the output and the log-sum-exp of each query's scores."""
        if self._has_cpu_kernel():
            out, logsumexp = _aten._scaled_dot_product_flash_attention_for_cpu(
                self.q, self.k, self.v, 0.0, self.causal, attn_mask=self.bias, scale=self.scale
            )
            return out, logsumexp
        scores = self._masked_scores()
        weights = _aten._safe_softmax(scores, -1) * self._scaled_dropout_mask(scores)
        out = (weights @ self._repeat_kv_heads(self.v)).to(self.q.dtype)
        return out.transpose(1, 2).contiguous().transpose(1, 2), scores.logsumexp(-1)

    def backward(self, grad: Tensor, out: Tensor, logsumexp: Tensor, bias_grad: bool = False) -> tuple[Any, ...]:
        """Return the gradients of the queries, keys, values and, if `bias_grad` is set, the bias (otherwise None)."""
        if self._has_cpu_kernel() and not bias_grad:
            gradients = _aten._scaled_dot_product_flash_attention_for_cpu_backward(
                grad, self.q, self.k, self.v, out, logsumexp, 0.0, self.causal, attn_mask=self.bias, scale=self.scale
            )
            return (*gradients, None)
        grad = grad.float()
        scores = self._masked_scores()
        dtype = self.q.dtype
        weights = (scores - logsumexp[..., None]).exp().masked_fill_(scores == -inf, 0.0)
        kept_weights = weights * self._scaled_dropout_mask(scores)
        grad_scores = kept_weights * (grad @ self._repeat_kv_heads(self.v).mT) - weights * (grad * out).sum(-1, True)
        grad_q = grad_scores @ self._repeat_kv_heads(self.k) * self._score_scale()
        grad_k, grad_v = (
            per_head.unflatten(1, (self.k.shape[1], -1)).sum(2).to(dtype)
            for per_head in (grad_scores.mT @ self.q.float() * self._score_scale(), kept_weights.mT @ grad)
        )
        return grad_q.to(dtype), grad_k, grad_v, grad_scores.to(dtype) if bias_grad else None

    def _has_cpu_kernel(self) -> bool:
        return not self.dropout and self.q.shape[-1] == self.v.shape[-1] and self.q.numel() * self.k.numel() > 0

    def _score_scale(self) -> float:
        return float(self.q.shape[-1] ** -0.5) if self.scale is None else self.scale

    def _repeat_kv_heads(self, tensor: Tensor) -> Tensor:
        return tensor.float().repeat_interleave(self.q.shape[1] // tensor.shape[1], 1)

    def _masked_scores(self) -> Tensor:
        scores = self.q.float() @ self._repeat_kv_heads(self.k).mT * self._score_scale()
        if self.causal:
            scores += scores.new_full(scores.shape[-2:], -inf).triu_(1)
        return scores if self.bias is None else scores.add_(self.bias)

    def _scaled_dropout_mask(self, scores: Tensor) -> Tensor | float:
        if self.dropout in (0.0, 1.0):
            return 1.0 - self.dropout
        generator = torch.Generator().manual_seed(int(self.seed))
        keep = 1.0 - self.dropout
        return torch.empty_like(scores).bernoulli_(keep, generator=generator).div_(keep)


def _draw_dropout_seed(q: Tensor, dropout: float) -> Tensor:
    seed = q.new_zeros((), dtype=torch.int64)
    return seed.random_(2**31) if dropout else seed


def _flash_forward(
    q: Tensor, k: Tensor, v: Tensor, dropout: float = 0.0, causal: bool = False, *_: Any, scale: Any = None
) -> tuple[Any, ...]:
    bias = _lower_right_mask(q, k, causal)
    out, logsumexp, seed, offset = _efficient_forward(q, k, v, bias, True, dropout, causal and bias is None, scale)
    return out, logsumexp, offset, offset, q.shape[2], k.shape[2], seed, offset, q.new_empty(0)


def _flash_backward(*args: Any, scale: Any = None) -> tuple[Tensor, ...]:
    grad, q, k, v, out, logsumexp, *_, dropout, causal, seed, _offset = args
    bias = _lower_right_mask(q, k, causal)
    call = _AttentionCall(q, k, v, bias, dropout, causal and bias is None, scale, seed)
    return call.backward(grad, out, logsumexp)[:3]


def _lower_right_mask(q: Tensor, k: Tensor, causal: bool) -> Tensor | None:
    """Return flash attention's causal mask if it differs from the CPU's, which aligns the first query and key."""
    if causal and q.shape[2] != k.shape[2]:
        return _sliding_window_mask(q, k, None, 0)
    return None


def _efficient_forward(
    q: Tensor, k: Tensor, v: Tensor, bias: Any, _: bool, dropout: float = 0.0, causal: bool = False, scale: Any = None
) -> tuple[Tensor, ...]:
    seed = _draw_dropout_seed(q, dropout)
    return (*_AttentionCall(q, k, v, bias, dropout, causal, scale, seed).forward(), seed, torch.zeros_like(seed))


def _efficient_backward(*args: Any, scale: Any = None) -> tuple[Tensor | None, ...]:
    grad, q, k, v, bias, out, logsumexp, seed, _offset, dropout, needs_grad, *causal = args
    call = _AttentionCall(q, k, v, bias, dropout, any(causal), scale, seed)
    return call.backward(grad, out, logsumexp, needs_grad[3])


# --- FlashAttention's own layouts: (batch, length, heads, head size), or packed as (tokens, heads, head size) ---


def _split_sequences(tensor: Tensor, boundaries: Tensor | None) -> list[Tensor]:
    """Return a view of shape (1, heads, length, ...) of each sequence of a batched or packed tensor."""
    sequences = tensor.unbind() if boundaries is None else [tensor[a:b] for a, b in pairwise(boundaries.tolist())]
    return [sequence.transpose(0, 1)[None] for sequence in sequences]


def _sliding_window_mask(q: Tensor, k: Tensor, left: int | None, right: int | None) -> Tensor:
    """Return a sliding window mask that aligns the last query with the last key. None or -1 leaves a side open."""
    masked = q.new_full((q.shape[2], k.shape[2]), -inf)
    shift = k.shape[2] - q.shape[2]
    bias = torch.zeros_like(masked)
    if left is not None and left >= 0:
        bias += masked.tril(shift - left - 1)
    if right is not None and right >= 0:
        bias += masked.triu(shift + right + 1)
    return bias


def _split_varlen_call(args: tuple[Any, ...], seed: Tensor, options: dict[str, Any]) -> Iterator[_AttentionCall]:
    """Split the arguments of `_flash_attention_forward` into one call per sequence."""
    for name in ("seqused_k", "alibi_slopes", "block_table"):
        if options.get(name) is not None:
            raise NotImplementedError(f"flash attention with {name} is not simulated; use an explicit attention mask")
    queries, keys, values, q_bounds, k_bounds, _, _, dropout, causal, *_ = args
    left = options.get("window_size_left")
    right = 0 if causal else options.get("window_size_right")
    upper_left = options.get("upper_left", False)
    sequences = map(_split_sequences, (queries, keys, values), (q_bounds, k_bounds, k_bounds))
    for index, (q, k, v) in enumerate(zip(*sequences, strict=True)):
        bias = None if upper_left else _sliding_window_mask(q, k, left, right)
        yield _AttentionCall(q, k, v, bias, dropout, upper_left, options.get("scale"), seed + index)


def _varlen_forward(*args: Any, **options: Any) -> tuple[Tensor, ...]:
    q, _, v, q_bounds, _, _, _, dropout, *_ = args
    seed = _draw_dropout_seed(q, dropout)
    out = q.new_zeros((*q.shape[:-1], v.shape[-1]))
    logsumexp = q.new_zeros(q[..., 0].mT.shape, dtype=torch.float32)
    targets = _split_sequences(out, q_bounds), _split_sequences(logsumexp.mT, q_bounds)
    for call, *views in zip(_split_varlen_call(args, seed, options), *targets, strict=True):
        torch._foreach_copy_(views, call.forward())
    return out, logsumexp, seed, torch.zeros_like(seed), q.new_empty(0)


def _varlen_backward(*args: Any, **options: Any) -> tuple[Tensor, ...]:
    grad, q, k, v, out, logsumexp, q_bounds, k_bounds, *settings, seed, _ = args
    calls = _split_varlen_call((q, k, v, q_bounds, k_bounds, *settings), seed.view(torch.int64), options)
    gradients = tuple(torch.zeros_like(tensor) for tensor in (q, k, v))
    saved = [_split_sequences(tensor, q_bounds) for tensor in (grad, out, logsumexp.mT)]
    targets = map(_split_sequences, gradients, (q_bounds, k_bounds, k_bounds))
    for call, *views in zip(calls, *saved, *targets, strict=True):
        torch._foreach_copy_(views[3:], call.backward(*views[:3])[:3])
    return gradients


def _efficient_options(bias: Tensor | None, mask_type: int, options: dict[str, Any]) -> dict[str, Any]:
    """Translate the options of the memory-efficient kernel to those of `_split_varlen_call`."""
    if bias is not None or options.get("seqlen_k") is not None or options.get("window_size"):
        raise NotImplementedError(
            "_efficient_attention_forward with a bias, a window or padded keys is not simulated; "
            "use scaled_dot_product_attention"
        )
    return {"scale": options.get("scale"), "upper_left": mask_type == _UPPER_LEFT}


def _efficient_varlen_forward(*args: Any, **options: Any) -> tuple[Any, ...]:
    q, k, v, bias, q_bounds, k_bounds, max_q, max_k, dropout, mask_type, *_ = args
    is_packed = q_bounds is not None  # packed sequences have a batch dimension of one
    tensors = (q[0], k[0], v[0]) if is_packed else (q, k, v)
    settings = (q_bounds, k_bounds, max_q, max_k, dropout, mask_type == _LOWER_RIGHT)
    out, logsumexp, seed, offset, _ = _varlen_forward(
        *tensors, *settings, **_efficient_options(bias, mask_type, options)
    )
    return out[None] if is_packed else out, logsumexp, seed, offset, max_q or q.shape[1], max_k or k.shape[1]


def _efficient_varlen_backward(*args: Any, **options: Any) -> tuple[Any, ...]:
    grad, q, k, v, bias, out, q_bounds, k_bounds, max_q, max_k, logsumexp, dropout, seed, offset, mask_type, _ = args
    is_packed = q_bounds is not None
    tensors = [tensor[0] if is_packed else tensor for tensor in (grad, q, k, v, out)]
    settings = (q_bounds, k_bounds, max_q, max_k, dropout, mask_type == _LOWER_RIGHT, seed, offset)
    gradients = _varlen_backward(*tensors, logsumexp, *settings, **_efficient_options(bias, mask_type, options))
    return (*(gradient[None] if is_packed else gradient for gradient in gradients), None)


KERNELS: dict[str, Callable[..., Any]] = {
    "aten::_scaled_dot_product_flash_attention": _flash_forward,
    "aten::_scaled_dot_product_flash_attention_backward": _flash_backward,
    "aten::_scaled_dot_product_efficient_attention": _efficient_forward,
    "aten::_scaled_dot_product_efficient_attention_backward": _efficient_backward,
    "aten::_flash_attention_forward": _varlen_forward,
    "aten::_flash_attention_backward": _varlen_backward,
    "aten::_efficient_attention_forward": _efficient_varlen_forward,
    "aten::_efficient_attention_backward": _efficient_varlen_backward,
}
"""CPU implementations of the fused attention operators, by name."""


# --- kernel selection ---


def _usable_backends(q: Tensor, k: Tensor, v: Tensor, masked: bool, causal: bool, enable_gqa: bool) -> list[str]:
    """Return the enabled SDPA backends that support the inputs on this GPU, the preferred one first."""
    major = torch.cuda.get_device_capability()[0]
    fusable = all(t.dim() == 4 and t.numel() and t.stride(-1) == 1 and t.shape[0] == q.shape[0] for t in (q, k, v))
    same_heads = fusable and q.shape[1] == k.shape[1] == v.shape[1]
    grouped = fusable and enable_gqa and k.shape[1] == v.shape[1] and q.shape[1] % k.shape[1] == 0
    half = (same_heads or grouped) and q.dtype in _HALF_DTYPES and major >= 8 and q.shape[-1] <= _MAX_FLASH_HEAD_SIZE
    is_square = fusable and (q.is_nested or q.shape[2] == k.shape[2])
    efficient_heads = same_heads or (grouped and torch.__version__ >= "2.14")
    supported = {
        "flash": half and not masked and q.shape[-1] == v.shape[-1] and (not causal or is_square),
        "mem_efficient": efficient_heads and q.dtype in (torch.float32, *_HALF_DTYPES),
        "cudnn": half and (major >= 9 or not torch.backends.cuda.math_sdp_enabled()),
        "math": True,
    }
    enabled = [name for name in supported if getattr(torch.backends.cuda, f"{name}_sdp_enabled")()]
    return [name for name in enabled if supported[name]]


def install_backend_queries() -> None:
    """Answer `can_use_flash_attention` and its siblings, by which nested tensors and causal biases select a kernel."""

    def can_use(backend: str, params: Any, debug: bool = False) -> bool:
        tensors = (params.query, params.key, params.value)
        if not all(tensor.is_cuda and tensor.dtype is params.query.dtype for tensor in tensors):
            return False
        return backend in _usable_backends(*tensors, params.attn_mask is not None, params.is_causal, params.enable_gqa)

    core: Any = torch._C
    core._can_use_flash_attention = partial(can_use, "flash")
    core._can_use_mem_efficient_attention = partial(can_use, "mem_efficient")
    core._can_use_cudnn_attention = lambda params, debug=False: False  # its own operators are not simulated


def scaled_dot_product_attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    mask: Tensor | None = None,
    dropout: float = 0.0,
    causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Any:
    """Run attention with the kernel that a GPU would select. The memory-efficient kernel stands in for cuDNN's."""
    if not q.dtype == k.dtype == v.dtype:
        raise RuntimeError(
            f"Expected query, key, and value to have the same dtype, but got {q.dtype}, {k.dtype} and {v.dtype}"
        )
    backends = _usable_backends(q, k, v, mask is not None, causal, enable_gqa)
    if not backends:
        raise RuntimeError("No available kernel. Aborting execution.")
    backend = backends[0]
    if backend == "flash":
        return _aten._scaled_dot_product_flash_attention(q, k, v, dropout, causal, scale=scale)[0]
    if mask is not None and mask.dtype is torch.bool:
        mask = torch.zeros_like(mask, dtype=q.dtype).masked_fill_(~mask, -inf)
    if backend == "math":
        unfused = torch._scaled_dot_product_attention_math
        return unfused(q, k, v, mask, dropout, causal, scale=scale, enable_gqa=enable_gqa)[0]
    bias = None if mask is None else mask.expand(*q.shape[:-1], k.shape[2])
    needs_grad = q.requires_grad or k.requires_grad or v.requires_grad
    return _aten._scaled_dot_product_efficient_attention(q, k, v, bias, needs_grad, dropout, causal, scale=scale)[0]
