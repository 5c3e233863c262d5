"""The claims of the training library's strategies, registered in `tuning/entry_points.toml`."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.comm.exchange_options import AllReduceAlgorithm
from geartrain.strategies.compressed.gtop_k import GTopK
from geartrain.strategies.compressed.top_k import TopK
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.peer_to_peer import PeerToPeer
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.decentralized.dpsgd import DPSGD
from geartrain.strategies.local.diloco import DiLoCo
from geartrain.strategies.local.fedavg import FedAvg
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.strategies.local.sparta import SPARTA
from geartrain.strategies.local.streaming_diloco import StreamingDiLoCo
from geartrain.strategies.model_parallel.fsdp import FSDP
from geartrain.strategies.model_parallel.hsdp import HSDP
from geartrain.strategies.model_parallel.megatron import Megatron
from geartrain.strategies.model_parallel.parallel import LayoutStrategy, Parallel
from geartrain.strategies.model_parallel.pipeline import Pipeline
from geartrain.strategies.model_parallel.tensor_parallel import TensorParallel
from geartrain.strategies.model_parallel.zero import ZeRO1, ZeRO2, ZeRO3
from geartrain.strategies.servers.async_sgd import AsyncSGD
from geartrain.strategies.servers.parameter_server import ParameterServer
from geartrain.strategies.servers.synchronous_strategy import SyncServerStrategy
from geartrain.tuning.conformance.claims import Claims, Equivalence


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
        if (
            self.strategy.effect != "exact"
        ):  # Special cases without the codec, aggregator or delay would say nothing about them.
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


class PeerToPeerClaims(Claims):
    """The results that `peer_to_peer` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(PeerToPeer(), "equals", DDP()),
            Equivalence(PeerToPeer(kind="broadcast"), "equals", DDP()),
            Equivalence(PeerToPeer(sends="all_at_once"), "equals", DDP()),
            Equivalence(PeerToPeer(kind="broadcast", sends="all_at_once"), "equals", DDP()),
            Equivalence(PeerToPeer(kind="broadcast"), "equals", Single(), num_workers=1),
        )


class DPSGDClaims(Claims):
    """The results that `dpsgd` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        uniform = DPSGD(graph="uniform", order="adapt_then_combine")
        return (
            Equivalence(uniform, "close", DDP(), needs_linear_optimizer=True),
            Equivalence(DPSGD(graph="uniform"), "equals", DPSGD(), num_workers=2),
            Equivalence(DPSGD(graph="random_ring"), "equals", DPSGD(), num_workers=2),
            Equivalence(DPSGD(graph="exponential"), "equals", DPSGD(), num_workers=2),
            Equivalence(DPSGD(graph="0-1"), "equals", DPSGD(), num_workers=2),
            Equivalence(DPSGD(codec="random_k", density=1.0), "equals", DPSGD()),
        )


class LocalSGDClaims(Claims):
    """The results that `local_sgd` must reproduce."""

    strategy: LocalSGD

    @property
    def matches_single_process(self) -> bool:
        return self.strategy.is_plain_on_one_worker

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(LocalSGD(period=1), "close", DDP(), needs_linear_optimizer=True),
            Equivalence(LocalSGD(warmup=10**9), "equals", DDP()),
            Equivalence(LocalSGD(weights="equal"), "equals", LocalSGD()),
            Equivalence(LocalSGD(exchange="ring"), "equals", LocalSGD()),
        )


class DiLoCoClaims(LocalSGDClaims):
    """The results that `diloco` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(DiLoCo(period=4, outer_lr=1.0, outer_momentum=0.0), "equals", LocalSGD()),
            Equivalence(DiLoCo(warmup=10**9), "equals", DDP()),
        )


class FedAvgClaims(LocalSGDClaims):
    """The results that `fedavg` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(FedAvg(), "equals", LocalSGD()),)


class SPARTAClaims(LocalSGDClaims):
    """The results that `sparta` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(SPARTA(density=1.0), "equals", LocalSGD(period=1)),)


class StreamingDiLoCoClaims(DiLoCoClaims):
    """The results that `streaming_diloco` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        whole = StreamingDiLoCo(period=3, fragments=1, delay=0, local_weight=0.0)
        return (Equivalence(whole, "equals", DiLoCo(period=3)),)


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


class AsyncLocalClaims(Claims):
    """The results that `AsyncLocalStrategy` must reproduce."""

    matches_single_process = False


class AsyncSGDClaims(Claims):
    """The results that `async_sgd` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(AsyncSGD(grads_per_update=None), "equals", DDP()),
            Equivalence(
                AsyncSGD(grads_per_update=2, max_staleness=0, lr_schedule="per_update"),
                "equals",
                DDP(),
                num_workers=2,
            ),
        )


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
