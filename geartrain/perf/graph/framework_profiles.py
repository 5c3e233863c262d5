"""The kernel fusions and buffers of eager PyTorch and Megatron-LM, for predicting step time and memory."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from geartrain.common.errors import UnknownNameError
from geartrain.perf.workload.spec import Workload

FrameworkName = Literal["eager", "megatron"]
FusedKernel = Literal["linear", "attention", "activation", "norm", "loss", "optimizer"]


@dataclass(frozen=True, kw_only=True)
class FrameworkProfile:
    """The kernels and buffers of a training framework. The defaults describe geartrain's own worker.

    Attributes:
        name: Name used in the `framework` option.
        source: Where the description comes from.
        fused: Traced operators that the framework replaces; see `geartrain.perf.graph.kernel_fusion`.
        needs_mixed_precision: Whether the profile describes only transformers in bf16 with fp32 master weights.
        flat_buffers: Whether unsharded parameters and gradients live in persistent flat buffers, which are reduced
            after backward and gathered after the optimizer step. Otherwise `fully_shard` manages them.
        splits_whole_sequence: Whether sequence and context parallelism extend from the embedding to the LM head and
            across pipeline stages, instead of covering only runs of transformer blocks.
        regathers_sequence: Whether sequence parallelism saves a linear layer's input sharded and all-gathers it again.
        keeps_receive_buffers: Whether a pipeline stage holds receive buffers for all micro-batches.
        checkpoint_early_stop: Whether recomputation stops at the last tensor that backward needs.
        balances_embeddings: Whether the embedding and LM head count when pipeline stages are balanced.
        vocab_multiple: Each rank's part of the vocabulary is padded to a multiple of this; 0 means no padding.
    """

    name: str
    source: str
    fused: frozenset[FusedKernel] = frozenset()
    needs_mixed_precision: bool = False
    flat_buffers: bool = False
    splits_whole_sequence: bool = False
    regathers_sequence: bool = False
    keeps_receive_buffers: bool = True
    checkpoint_early_stop: bool = True
    balances_embeddings: bool = True
    vocab_multiple: int = 0


FRAMEWORKS: Mapping[str, FrameworkProfile] = {
    "eager": FrameworkProfile(name="eager", source="PyTorch's fully_shard, DTensor and pipeline schedules"),
    "megatron": FrameworkProfile(
        name="megatron",
        source="Megatron-LM with Transformer Engine, without overlap (arXiv 2104.04473 and 2205.05198)",
        fused=frozenset({"linear", "attention", "activation", "norm", "loss", "optimizer"}),
        needs_mixed_precision=True,
        flat_buffers=True,
        splits_whole_sequence=True,
        regathers_sequence=True,
        keeps_receive_buffers=False,
        checkpoint_early_stop=False,
        balances_embeddings=False,
        vocab_multiple=128,
    ),
}


def select_framework(name: str, workload: Workload) -> FrameworkProfile:
    """Return the named training framework's profile, or eager PyTorch's if it does not support the model or dtype.

    Raises:
        UnknownNameError: If there is no such profile.
    """
    if name not in FRAMEWORKS:
        raise UnknownNameError("framework", name, FRAMEWORKS)
    covered = (workload.has_master_weights and bool(workload.tp_pairs)) or not FRAMEWORKS[name].needs_mixed_precision
    return FRAMEWORKS[name if covered else "eager"]
