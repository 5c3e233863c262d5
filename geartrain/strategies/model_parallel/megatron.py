"""Cost model of Megatron-LM's 3D parallelism. It is only predicted; geartrain does not run it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, NoReturn

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.graph.megatron import MegatronLayout, megatron_cost
from geartrain.distributed.parallel.graph.megatron_kernels import Share
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel
from geartrain.perf.step_cost import Cost
from geartrain.perf.workload.decoder import DecoderDims, infer_decoder_dims
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.context import Context
from geartrain.training.core.options import Count
from geartrain.training.core.strategy import Paper, Roles, Strategy
from geartrain.training.task.definition import Task


@dataclass(frozen=True, kw_only=True)
class Megatron(Strategy):
    """A step of Megatron-LM with Transformer Engine, sequence parallelism and the distributed optimizer.

        pp    blocks of the model on different devices, micro-batches in 1F1B order
        tp    ranks that shard each linear layer, the embedding and the LM head
        dp    replicas on the remaining devices; they shard the optimizer state

    Args:
        tp: Megatron-LM's `--tensor-model-parallel-size`.
        pp: its `--pipeline-model-parallel-size`.
        microbatch_size: its `--micro-batch-size`, in samples; the number of micro-batches follows from the global
            batch.

    Costs, per worker and block: 10 collectives on the hidden states for each micro-batch, and finally 6 bytes per
    parameter between DP replicas. Memory: 6 + 12 / dp bytes per parameter.

    Use it to see what such a run would take, for transformers like Llama in bf16 with gradients in fp32. To train here,
    use `tensor_parallel`, `pipeline` or `fsdp`.

    Example:
        >>> str(Megatron(tp=8))
        'megatron:tp=8'

    Source: Narayanan and others, 2021, arXiv 2104.04473; Korthikanti and others, 2022, arXiv 2205.05198.
    """

    name: ClassVar[str] = "megatron"
    paper: ClassVar[Paper] = Paper(
        title="Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM",
        authors="Deepak Narayanan and others",
        year=2021,
        venue="arXiv 2104.04473",
    )
    is_runnable: ClassVar[bool] = False
    attach_unsupported_reason: ClassVar[str] = (
        "it stands for the program Megatron-LM, of which steps are predicted and not run here"
    )

    tp: Count = 1
    pp: Count = 1
    microbatch_size: Count = 1

    def __post_init__(self) -> None:
        super().__post_init__()

    def roles(self, num_workers: int) -> Roles:
        if num_workers % (self.tp * self.pp):
            raise StrategyError(
                f"megatron: {num_workers} workers make no whole copies of tp={self.tp} x pp={self.pp} "
                "devices; give numbers whose product divides the workers"
            )
        return Roles()

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        self.roles(num_workers)
        num_replicas = num_workers // (self.tp * self.pp)
        return rank // self.tp % num_replicas, num_replicas

    def bind(self, ctx: Context, task: Task) -> NoReturn:
        raise StrategyError(
            "megatron stands for the program Megatron-LM: `geartrain predict` says what a step of it takes, but it is "
            "neither run nor simulated here.\n  use tensor_parallel, pipeline or fsdp, or leave --simulate out"
        )

    def cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = ROOFLINE
    ) -> Cost:
        self.roles(placement.num_workers)
        _check_precision(workload)
        architecture = infer_decoder_dims(workload)
        self._check_divisibility(architecture)
        num_replicas = placement.num_workers // (self.tp * self.pp)
        if batch % (num_replicas * self.microbatch_size):
            raise StrategyError(
                f"megatron: a global batch of {batch} makes no whole micro-batches of {self.microbatch_size} "
                f"sample(s) on "
                f"each of {num_replicas} copies; give a multiple of {num_replicas * self.microbatch_size}"
            )
        num_microbatches = batch // (num_replicas * self.microbatch_size)
        return megatron_cost(
            MegatronLayout(
                Share(architecture, self.tp, self.microbatch_size), placement, compute_model, self.pp, num_microbatches
            )
        )

    def _check_divisibility(self, architecture: DecoderDims) -> None:
        for extent, degree, description in (
            (architecture.kv_size // architecture.head_dim, self.tp, "key/value heads for tp"),
            (architecture.intermediate_size, self.tp, "intermediate features for tp"),
            (architecture.num_layers, self.pp, "blocks for pp"),
        ):
            if extent % degree:
                raise StrategyError(f"megatron: {extent} {description}={degree}; give a divisor")


def _check_precision(workload: Workload) -> None:
    """Reject anything but Megatron-LM's bf16 recipe, the only one whose kernels and memory are known."""
    recomputes = any(layer.recomputed_flop and "attention" not in layer.name for layer in workload.layers)
    adam = round(workload.optimizer_state) == 2
    if (workload.dtype, workload.gradient_dtype) != ("bf16", "fp32") or not adam or recomputes:
        raise StrategyError(
            "megatron is predicted in bf16 with gradients in fp32, AdamW and no checkpointing; "
            f"{workload.name} has something else.\n  give --workload NAME:dtype=bf16_mixed,attention=fused"
        )
