"""The claims of the library's strategies that load without PyTorch, registered in `compare/entry_points.toml`."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.comm.exchange_options import AllReduceAlgorithm
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.strategies.compressed.gtop_k import GTopK
from geartrain.strategies.compressed.top_k import TopK
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.model_parallel.fsdp import FSDP
from geartrain.strategies.model_parallel.hsdp import HSDP
from geartrain.strategies.model_parallel.megatron import Megatron
from geartrain.strategies.model_parallel.parallel import LayoutStrategy, Parallel
from geartrain.strategies.model_parallel.pipeline import Pipeline
from geartrain.strategies.model_parallel.tensor_parallel import TensorParallel
from geartrain.strategies.model_parallel.zero import ZeRO1, ZeRO2, ZeRO3
from geartrain.strategies.servers.parameter_server import ParameterServer
from geartrain.strategies.servers.synchronous_strategy import SyncServerStrategy


class DeMoClaims(Claims):
    """The results that `demo` must reproduce."""

    matches_single_process = False


class DDPClaims(Claims):
    """The results that `ddp` must reproduce."""

    strategy: DDP

    @property
    def matches_single_process(self) -> bool:
        return not self.strategy.delay

    def equivalences(self) -> tuple[Equivalence, ...]:
        # Special cases without the codec, aggregator or delay would say nothing about them.
        if self.strategy.effect != "exact":
            return ()
        algorithms: list[AllReduceAlgorithm] = ["ring", "halving_doubling", "tree", "hierarchical"]
        return (
            Equivalence(DDP(bucket_size=None, overlap=False), "equals", DDP()),
            *(Equivalence(DDP(exchange=exchange), "equals", DDP()) for exchange in algorithms),
            Equivalence(DDP(exchange="ring", overlap=False), "equals", DDP()),
            Equivalence(DDP(num_microbatches=2), "close", DDP()),
        )


class DDPPresetClaims(DDPClaims):
    """The results that `DDPPreset` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return ()


class GTopKClaims(DDPPresetClaims):
    """The results that `gtop_k` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(GTopK(density=1.0), "equals", DDP()),
            Equivalence(GTopK(density=1.0, error_feedback=False, bucket_size=64, overlap=False), "equals", DDP()),
        )


class TopKClaims(DDPPresetClaims):
    """The results that `top_k` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(TopK(density=1.0), "equals", DDP()),
            Equivalence(TopK(density=1.0, error_feedback=False, bucket_size=64, overlap=False), "equals", DDP()),
        )


class LayoutClaims(Claims):
    """The results that `LayoutStrategy` must reproduce."""

    strategy: LayoutStrategy

    @property
    def matches_single_process(self) -> bool:
        return not self.strategy.delayed_update


class FSDPClaims(LayoutClaims):
    """The results that `fsdp` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(FSDP(), "equals", Single(), num_workers=1),
            Equivalence(FSDP(), "close", DDP()),
            Equivalence(FSDP(reshard_after_forward=False), "equals", FSDP()),
            Equivalence(FSDP(cpu_offload=True), "equals", FSDP()),
            Equivalence(FSDP(num_microbatches=2), "close", FSDP()),
        )


class HSDPClaims(FSDPClaims):
    """The results that `hsdp` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(HSDP(dp_shard=2), "close", DDP(), num_workers=4),)


class MegatronClaims(LayoutClaims):
    """The results that `megatron` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(Megatron(num_microbatches=1), "close", DDP()),)


class ParallelClaims(LayoutClaims):
    """The results that `parallel` must reproduce."""

    strategy: Parallel

    @property
    def matches_single_process(self) -> bool:
        if self.strategy.replicate is not None and not Claims.of(self.strategy.replicate).matches_single_process:
            return False
        return super().matches_single_process

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(Parallel(), "equals", DDP()),
            Equivalence(Parallel(dp_shard=2), "close", DDP(), num_workers=4),
        )


class PipelineClaims(LayoutClaims):
    """The results that `pipeline` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(Pipeline(), "equals", Single(), num_workers=1),
            Equivalence(Pipeline(pp=2), "close", DDP(), num_workers=2, tolerance=1e-5),
            Equivalence(Pipeline(pp=2, fsdp=True), "close", Pipeline(pp=2), num_workers=4, tolerance=1e-6),
        )


class TensorParallelClaims(LayoutClaims):
    """The results that `tensor_parallel` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(TensorParallel(), "equals", Single(), num_workers=1),
            Equivalence(TensorParallel(), "close", DDP()),
            Equivalence(TensorParallel(num_microbatches=2), "close", TensorParallel()),
        )


class ZeRO1Claims(LayoutClaims):
    """The results that `zero1` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(ZeRO1(num_microbatches=2), "close", DDP()),)


class ZeRO2Claims(ZeRO1Claims):
    """The results that `zero2` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(ZeRO2(num_microbatches=2), "close", DDP()),)


class ZeRO3Claims(FSDPClaims):
    """The results that `zero3` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(ZeRO3(num_microbatches=2), "close", DDP()),)


class SyncServerClaims(Claims):
    """The results that `SyncServerStrategy` must reproduce."""

    strategy: SyncServerStrategy

    @property
    def matches_single_process(self) -> bool:
        return not self.strategy.has_codec_options  # A single worker's pushes cross the network too.


class ParameterServerClaims(SyncServerClaims):
    """The results that `parameter_server` must reproduce."""

    strategy: ParameterServer

    def equivalences(self) -> tuple[Equivalence, ...]:
        if self.strategy.has_codec_options:
            return ()
        return (
            Equivalence(ParameterServer(), "equals", DDP()),
            Equivalence(ParameterServer(servers=2), "equals", DDP()),
            Equivalence(ParameterServer(servers=2, partition="tensors"), "equals", DDP()),
            Equivalence(ParameterServer(servers=2, partition="tensors", overlap=True), "equals", DDP()),
            Equivalence(ParameterServer(servers=2, chunk_size=64), "equals", DDP()),
            Equivalence(ParameterServer(servers=2, chunk_size=64, overlap=True), "equals", DDP()),
        )
