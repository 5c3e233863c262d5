"""Megatron-LM: tensor, pipeline and data parallelism of another program, which is predicted here and not run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, NoReturn

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.graph.megatron import Layout, megatron_cost
from geartrain.distributed.parallel.graph.megatron_kernels import Share
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel
from geartrain.perf.step_cost import Cost
from geartrain.perf.workload.decoder import Decoder, decoder
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.context import Context
from geartrain.training.core.options import Count
from geartrain.training.core.strategy import Paper, Roles, Strategy
from geartrain.training.core.worker import Task


@dataclass(frozen=True, kw_only=True)
class Megatron(Strategy):
    """A step of Megatron-LM with Transformer Engine, sequence parallelism and the distributed optimizer.

        stages    blocks of the model on different devices, micro-batches in the order of 1F1B
        tensor    neighbours that share each linear map, with the embedding and the scores
        copies    as many as are left; they share out the optimizer's state

    Args:
        tensor: Megatron-LM's `--tensor-model-parallel-size`.
        stages: its `--pipeline-model-parallel-size`.
        micro_batch: samples, its `--micro-batch-size`; the global batch says how many micro-batches there are.

    Costs, per worker and block: 10 collectives of all tokens' vectors for each micro-batch; at the end 6 bytes per
    parameter among copies. Memory 6 + 12 / copies bytes per parameter.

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
        where="arXiv 2104.04473",
    )
    runs: ClassVar[bool] = False
    no_loop: ClassVar[str] = "it stands for the program Megatron-LM, of which steps are predicted and not run here"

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
        copies = num_workers // (self.tp * self.pp)
        return rank // self.tp % copies, copies

    def bind(self, ctx: Context, task: Task) -> NoReturn:
        raise StrategyError(
            "megatron stands for the program Megatron-LM: `geartrain predict` says what a step of it takes, but it is "
            "neither run nor simulated here.\n  use tensor_parallel, pipeline or fsdp, or leave --simulate out"
        )

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        self.roles(place.num_workers)
        _check_precision(workload)
        of = decoder(workload)
        self._check_shares(of)
        copies = place.num_workers // (self.tp * self.pp)
        if batch % (copies * self.microbatch_size):
            raise StrategyError(
                f"megatron: a global batch of {batch} makes no whole micro-batches of {self.microbatch_size} "
                f"sample(s) on "
                f"each of {copies} copies; give a multiple of {copies * self.microbatch_size}"
            )
        count = batch // (copies * self.microbatch_size)
        return megatron_cost(Layout(Share(of, self.tp, self.microbatch_size), place, model, self.pp, count))

    def _check_shares(self, of: Decoder) -> None:
        for extent, parts, what in (
            (of.keys // of.head, self.tp, "key/value heads for tp"),
            (of.inner, self.tp, "intermediate features for tp"),
            (of.depth, self.pp, "blocks for pp"),
        ):
            if extent % parts:
                raise StrategyError(f"megatron: {extent} {what}={parts}; give a divisor")


def _check_precision(workload: Workload) -> None:
    """Megatron-LM's own way to train in bf16 is the only one whose kernels and memory are known."""
    recomputes = any(layer.recomputed_flop and "attention" not in layer.name for layer in workload.layers)
    adam = round(workload.optimizer_state) == 2
    if (workload.dtype, workload.gradient_dtype) != ("bf16", "fp32") or not adam or recomputes:
        raise StrategyError(
            "megatron is predicted in bf16 with gradients in fp32, AdamW and no checkpointing; "
            f"{workload.name} has something else.\n  give --workload NAME:dtype=bf16_mixed,attention=fused"
        )
