"""Options that several strategies accept. Each is declared and documented here, and nowhere else.

A strategy lists the groups that it accepts before its base class: `class DDP(CheckpointOptions, Strategy)`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.core.options.choices import ActivationCheckpoint, FloatDtype, PipelineScheduleName
from geartrain.core.options.fields import Count, OptionGroup


@dataclass(frozen=True, kw_only=True)
class CheckpointOptions(OptionGroup):
    """Activation checkpointing, which trades time for memory.

    Args:
        activation_checkpoint: recompute each layer in backward; "selective" keeps the outputs of matmuls.
    """

    activation_checkpoint: ActivationCheckpoint = "none"


@dataclass(frozen=True, kw_only=True)
class OffloadOptions(OptionGroup):
    """Offloading to the host, which trades time for device memory.

    Args:
        cpu_offload: keep this worker's parameters, gradients and optimizer state in host memory, and step the optimizer
            there. It has no effect when training on CPUs.
        activation_offload: keep the inputs that `activation_checkpoint=full` saves in host memory.
        nvme_path: with `cpu_offload`, keep the optimizer state in memory-mapped files in this folder.
        delayed_update: with `cpu_offload`, step the optimizer during the next forward and backward. Gradients are
            then one step stale, which changes the result.
    """

    cpu_offload: bool = False
    activation_offload: bool = False
    nvme_path: str | None = None
    delayed_update: bool = False


@dataclass(frozen=True, kw_only=True)
class PrecisionOptions(OptionGroup):
    """Mixed precision, as in PyTorch's `MixedPrecisionPolicy`.

    Args:
        param_dtype: dtype in which parameters are gathered and used; none: their own.
        reduce_dtype: dtype in which gradients are reduced; none: that of the master weights.
    """

    param_dtype: FloatDtype | None = None
    reduce_dtype: FloatDtype | None = None


@dataclass(frozen=True, kw_only=True)
class PrefetchOptions(OptionGroup):
    """Overlap of the all-gathers of sharded parameters with compute.

    Args:
        prefetch: number of blocks that are all-gathered ahead.
    """

    prefetch: Count = 1


@dataclass(frozen=True, kw_only=True)
class ReshardOptions(OptionGroup):
    """How long sharded parameters stay gathered.

    Args:
        reshard_after_forward: free a block's parameters after forward and all-gather them again in backward. Otherwise
            all blocks stay unsharded until backward, which saves a third of the traffic.
    """

    reshard_after_forward: bool = True


@dataclass(frozen=True, kw_only=True)
class TensorParallelOptions(OptionGroup):
    """What tensor parallelism splits besides the linear layers.

    Args:
        sequence_parallel: also split the sequence over `tp` between attention and MLP: same traffic, less memory and
            time. The sequence length must be a multiple of `tp`.
        vocab_parallel: also split the embedding, the LM head and the loss over `tp`.
    """

    sequence_parallel: bool = False
    vocab_parallel: bool = False


@dataclass(frozen=True, kw_only=True)
class PipelineOptions(OptionGroup):
    """How a model is cut into pipeline stages, and the order of their work.

    Args:
        schedule: pipeline schedule.
        virtual_stages: model chunks per stage, 2 or more with `interleaved`.
        split_points: first module of each chunk but the first, joined by +; none: balance the work.
    """

    schedule: PipelineScheduleName = "1f1b"
    virtual_stages: Count = 1
    split_points: str | Sequence[str] | None = None
