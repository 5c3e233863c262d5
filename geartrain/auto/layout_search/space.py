"""The parallel layouts that a search can choose from, and the subset that a training framework supports."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Literal, get_args

from geartrain.common.divisors import divisors
from geartrain.core.options.choices import ActivationCheckpoint, PipelineScheduleName
from geartrain.core.strategy import Strategy
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.model_parallel.fsdp import FSDP
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.preset import ShardedPreset
from geartrain.strategies.model_parallel.zero import ZeRO1, ZeRO2

StateSharding = Literal["zero3", "zero3_no_reshard", "zero2", "zero1"]
"""ZeRO stages, from least to most memory. "zero3_no_reshard" keeps parameters gathered from forward to backward."""

MODEL_PARALLEL_AXES = ("tp", "cp", "pp", "ep")
_MAX_ROUND_MICROBATCHES_PER_STAGE = 16  # longer rounds are slow to predict, and would save at most 6 % of a step


@dataclass(frozen=True, kw_only=True)
class CandidateLayout:
    """Parallel degrees and memory options for `ranks` devices and a global batch of `batch` samples.

    `sharding` says which state is sharded over `dp_shard`. The other attributes are the options of `Parallel`.
    """

    ranks: int
    batch: int
    dp_shard: int = 1
    tp: int = 1
    cp: int = 1
    pp: int = 1
    ep: int = 1
    sharding: StateSharding = "zero3"
    sequence_parallel: bool = False
    num_microbatches: int = 1
    activation_checkpoint: ActivationCheckpoint = "none"
    schedule: PipelineScheduleName = "1f1b"
    pipeline_rounds: int = 1
    virtual_stages: int = 1
    cpu_offload: bool = False

    @property
    def dp(self) -> int:
        """The data-parallel degree, including sharded and replicated ranks."""
        return self.ranks // (self.tp * self.cp * self.pp)

    @property
    def dp_replicate(self) -> int:
        return self.dp // self.dp_shard

    @property
    def microbatch_size(self) -> int:
        """Samples per forward pass on a data-parallel rank."""
        return math.ceil(self.batch / self.dp / self.num_microbatches)

    @property
    def uses_model_parallelism(self) -> bool:
        """Whether the layout uses tensor, context, pipeline or expert parallelism."""
        return self.tp * self.cp * self.pp * self.ep > 1

    def to_parallel_strategy(self) -> Parallel:
        """Return the `Parallel` strategy that trains with this layout."""
        dp_shard = self.dp_shard
        if 1 < dp_shard == self.dp:
            dp_shard = 0  # means the same, and also suits other world sizes
        param_shard = "off" if self.sharding in ("zero1", "zero2") else Parallel.param_shard
        grad_shard = "off" if self.sharding == "zero1" else Parallel.grad_shard
        is_one_pass = self.num_microbatches == 1 and self.pp == 1  # the default, which is left unstated
        num_microbatches = None if is_one_pass else self.num_microbatches
        return Parallel(
            dp_shard=dp_shard,
            tp=self.tp,
            cp=self.cp,
            pp=self.pp,
            ep=self.ep,
            param_shard=param_shard,
            grad_shard=grad_shard,
            reshard_after_forward=self.sharding != "zero3_no_reshard",
            sequence_parallel=self.sequence_parallel,
            vocab_parallel=self.sequence_parallel,
            num_microbatches=num_microbatches,
            activation_checkpoint=self.activation_checkpoint,
            schedule=self.schedule,
            pipeline_rounds=self.pipeline_rounds,
            virtual_stages=self.virtual_stages,
            cpu_offload=self.cpu_offload,
        )

    def to_preset_strategy(self) -> Strategy:
        """Return the equivalent strategy with the most familiar name, such as `fsdp` instead of `parallel`."""
        parallel = self.to_parallel_strategy()
        if self.uses_model_parallelism:
            return parallel
        if self.dp_shard == 1:
            if self.cpu_offload:
                return parallel
            unsharded = DDP if self.ranks > 1 else Single
            return unsharded(num_microbatches=self.num_microbatches, activation_checkpoint=self.activation_checkpoint)
        preset: ShardedPreset
        if self.sharding == "zero1":
            preset = ZeRO1()
        elif self.sharding == "zero2":
            preset = ZeRO2()
        else:
            preset = FSDP(reshard_after_forward=parallel.reshard_after_forward)
        return replace(
            preset,
            dp_shard=parallel.dp_shard,
            num_microbatches=self.num_microbatches,
            activation_checkpoint=self.activation_checkpoint,
            cpu_offload=self.cpu_offload,
        )

    def describe(self) -> str:
        """Return the mesh, the options and the size of a micro-batch as text."""
        samples = math.ceil(self.batch / (self.dp * self.num_microbatches))
        return ", ".join([self.describe_mesh(), *self.describe_options(), f"micro-batches of {samples}"])

    def describe_mesh(self) -> str:
        """Return the parallel degrees as text, such as "DP 4 x FSDP 8 x TP 2"."""
        sharded = {"zero1": "ZeRO-1 DP", "zero2": "ZeRO-2 DP"}.get(self.sharding, "FSDP")
        degrees = {"DP": self.dp_replicate, sharded: self.dp_shard, "TP": self.tp, "CP": self.cp, "PP": self.pp}
        mesh = " x ".join(f"{name} {degree}" for name, degree in degrees.items() if degree > 1)
        text = mesh or "one device"
        if self.ep > 1:
            text += f", EP {self.ep}"
        return text

    def describe_options(self) -> Iterator[str]:
        """Yield phrases for the pipeline schedule and the options that trade time for memory."""
        if self.pp > 1:
            schedule = f"{self.schedule} schedule"
            if self.virtual_stages > 1:
                schedule += f" with {self.virtual_stages} chunks per stage"
            if self.pipeline_rounds > 1:
                schedule += f" in {self.pipeline_rounds} rounds"
            yield schedule
        if self.sharding == "zero3_no_reshard":
            yield "no resharding after forward"
        mode = "no" if self.activation_checkpoint == "none" else self.activation_checkpoint
        yield f"{mode} activation checkpointing"
        if self.cpu_offload:
            yield "CPU offload"


@dataclass(frozen=True, kw_only=True)
class LayoutSearchSpace:
    """The parallel layouts that a training framework can run. The defaults describe geartrain.

    Attributes:
        axes: Kinds of model parallelism.
        shardings: ZeRO stages, the one that needs the least memory first.
        checkpoints: Activation checkpointing modes, the fastest first.
        schedules: Pipeline schedules.
        uneven_batches: Whether data-parallel ranks may get different numbers of samples.
        shards_state: Whether data-parallel ranks may shard the training state.
        dp_shard: The only number of ranks over which they may shard it, if any.
        microbatches: Whether a rank's batch may be split into micro-batches, which pipelines need.
        largest_share: The most samples of a rank, if ranks with fewer may run fewer micro-batches.
        supports: Returns whether the framework accepts a combination of these options.
    """

    axes: tuple[str, ...] = MODEL_PARALLEL_AXES
    shardings: tuple[StateSharding, ...] = get_args(StateSharding)
    checkpoints: tuple[ActivationCheckpoint, ...] = ("none", "selective", "full")
    schedules: tuple[PipelineScheduleName, ...] = ("1f1b", "interleaved", "zero_bubble")
    uneven_batches: bool = True
    shards_state: bool = True
    dp_shard: int | None = None
    microbatches: bool = True
    largest_share: int | None = None
    supports: Callable[[CandidateLayout], bool] = lambda layout: True


_MEGATRON_LAYOUTS = LayoutSearchSpace(
    shardings=("zero1",),
    checkpoints=("none", "full"),
    schedules=("1f1b", "interleaved"),
    uneven_batches=False,
    supports=lambda layout: layout.dp_replicate == 1 and not layout.cpu_offload,
)
_TENSOR_AND_PIPELINE_LAYOUTS = replace(_MEGATRON_LAYOUTS, axes=("tp", "pp"), schedules=("1f1b",))
_FSDP_LAYOUTS = LayoutSearchSpace(
    axes=(),
    shardings=("zero3", "zero3_no_reshard"),
    checkpoints=("none", "full"),
    uneven_batches=False,
    supports=lambda layout: layout.dp_shard > 1 or not layout.cpu_offload,
)
LAYOUTS_BY_FRAMEWORK: Mapping[str, LayoutSearchSpace] = {
    "megatron": _MEGATRON_LAYOUTS,
    "nemo": _MEGATRON_LAYOUTS,
    "megatron-deepspeed": _TENSOR_AND_PIPELINE_LAYOUTS,
    "nanotron": _TENSOR_AND_PIPELINE_LAYOUTS,
    "aa-scaling": _TENSOR_AND_PIPELINE_LAYOUTS,
    "transformers": _FSDP_LAYOUTS,
    "unsloth": replace(_FSDP_LAYOUTS, shards_state=False),
    "composer": _FSDP_LAYOUTS,
    "torchtune": _FSDP_LAYOUTS,
    "deepspeed": replace(
        _FSDP_LAYOUTS,
        shardings=("zero3", "zero2", "zero1"),
        supports=lambda layout: layout.dp_replicate == 1 or (layout.dp_shard == 1 and not layout.cpu_offload),
    ),
    "torchtitan": LayoutSearchSpace(
        shardings=("zero3", "zero3_no_reshard"),
        schedules=("1f1b", "interleaved"),
        uneven_batches=False,
        supports=lambda layout: not layout.cpu_offload and layout.pipeline_rounds == 1,
    ),
}
"""The layouts that are searched for each framework profile. Other profiles get all layouts."""


def candidate_accumulation_rounds(num_microbatches: int, stages: int) -> list[int]:
    """Return the numbers of gradient accumulation rounds above 1 to try for a pipeline, in increasing order."""
    if stages == 1 or num_microbatches % stages:
        return []
    per_stage = num_microbatches // stages
    return [rounds for rounds in divisors(per_stage)[1:] if per_stage // rounds <= _MAX_ROUND_MICROBATCHES_PER_STAGE]
