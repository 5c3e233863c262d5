"""`RunSpec`: the description of a training run whose step cost is to be predicted."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol, cast, runtime_checkable

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.common.errors import StrategyError
from geartrain.common.options import Option
from geartrain.common.units import format_bandwidth
from geartrain.core.framework import EAGER, FrameworkSpec
from geartrain.core.results.forecast import Forecast
from geartrain.core.services import ServicePlacement
from geartrain.core.strategy import Strategy, check_batch_size
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.costs.terms import local_batch_sizes, set_node_speeds
from geartrain.simulator.graph.framework_overhead import with_framework_timing
from geartrain.simulator.graph.framework_profiles import FrameworkProfile, load_framework
from geartrain.simulator.workload.spec import Workload
from geartrain.simulator.workload.transforms import with_param_dtype
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.preset import ParallelPreset
from geartrain.strategies.options import OffloadOptions, PipelineOptions, PrecisionOptions

_placements: LRUCache[Placement] = LRUCache(8)
"""Recent placements, whose routes and collective times other predictions on the same cluster reuse."""


@runtime_checkable
class SearchesLayout(Protocol):
    """A strategy that searches for the fastest parallel layout on the cluster's devices and links."""

    def base_layout(self) -> Strategy: ...


@runtime_checkable
class ChoosesRun(Protocol):
    """A strategy that chooses another one, the workers that train, and their shares of the batch."""

    def choose_run(self, spec: RunSpec) -> ChosenRun: ...


@dataclass(frozen=True, kw_only=True)
class ChosenRun:
    """What a `ChoosesRun` strategy has chosen.

    Attributes:
        spec: The run to predict instead.
        strategy, lines, forecast: See `chosen`, `choice` and `forecast` of `RunResult`.
    """

    spec: RunSpec
    strategy: Strategy
    lines: dict[str, str]
    forecast: Forecast


@dataclass(frozen=True, kw_only=True)
class RunSpec:
    """A `Run` as predictions need it: with its model traced, and its compute model measured or loaded.

    Args:
        workload: Description of one training step.
        cluster: Cluster to run on.
        strategy: Distributed training strategy.
        ranks: Number of workers, excluding service ranks.
        batch: Global batch size.
        compute_model: Estimates device compute times.
        framework: Training framework to predict for. None means the strategy's `framework` option if it has one,
            and otherwise eager PyTorch.
        steps: The length of the run, if it is known. Only `auto` uses it.
        bandwidth: The bytes per second between nodes, if they replace those that the cluster's name stands for.
            `cluster` already has them; this only labels the run.
        num_clients: The clients that own the data, if the task gives their number.
        has_default_batch: Whether the user has left the batch size open.
    """

    workload: Workload
    cluster: Cluster
    strategy: Strategy
    ranks: int
    batch: int
    compute_model: ComputeModel = DEFAULT_COMPUTE
    framework: FrameworkSpec | None = None
    steps: int | None = None
    bandwidth: float | None = None
    num_clients: int = 0
    has_default_batch: bool = False

    @property
    def offloads_state(self) -> bool:
        """Whether the training state is in host memory, where the optimizer steps."""
        return isinstance(self.strategy, OffloadOptions) and self.strategy.cpu_offload

    @property
    def casts_parameters(self) -> bool:
        """Whether the framework or the layout casts all parameters to 16 bits, where the workload uses autocast."""
        strategy = self.strategy
        if isinstance(strategy, ParallelPreset):
            strategy = strategy.parallel(self.ranks)
        is_sharded = isinstance(strategy, SearchesLayout)
        if isinstance(strategy, Parallel):
            is_sharded = not strategy.layout(self.ranks).is_unsharded
        adapted = self.framework_profile.adapt_workload(self.workload, casts_parameters=is_sharded)
        return self.workload.autocast and not adapted.autocast

    def with_cast_parameters(self) -> RunSpec:
        """Return the run with 16-bit parameters instead of autocast, as sharded layouts are predicted."""
        return replace(self, workload=self.framework_profile.adapt_workload(self.workload, casts_parameters=True))

    @property
    def samples_clients(self) -> bool:
        """Whether each round draws new clients, which have to download the model."""
        return self.num_clients > self.ranks

    @property
    def assumed_framework(self) -> FrameworkSpec:
        """The name and options of the training framework that the prediction assumes."""
        return self.framework or self.strategy.framework or EAGER

    @property
    def framework_profile(self) -> FrameworkProfile:
        """The performance parameters of the training framework that the prediction assumes."""
        return load_framework(self.assumed_framework)

    @property
    def framework_compute_model(self) -> ComputeModel:
        """The estimator of operator times, including the training framework's CPU overhead and kernel efficiency."""
        profile = self.framework_profile
        uses_sdpa = self.workload.recipe.model_options.get("attention") in ("auto", "padded")
        if uses_sdpa and profile.name in ("transformers", "deepspeed") and profile.attention_kernel == "flash2":
            profile = replace(profile, attention_kernel="fastest")  # SDPA selects cuDNN's kernel where that is faster
        return with_framework_timing(self.compute_model, profile, self.cluster.nodes[0].device)

    def resolve_strategy(self, placement: Placement, compute_model: ComputeModel) -> Strategy:
        """Return `strategy_for_framework` with its model- and cluster-dependent options resolved."""
        strategy = self.strategy_for_framework(placement, compute_model)
        return resolve_with_costs(strategy, self.workload, placement, self.batch, compute_model)

    def with_explicit_stages(self) -> RunSpec:
        """Return the run with its pipeline's split points, if they depend on the memory of the devices.

        A real run has no cluster description by default, and so would choose other stages than the predicted ones.
        """
        strategy = self.strategy
        if not isinstance(strategy, Parallel) or strategy.pp == 1:
            return self
        placement = self.placement()
        if not placement.has_unequal_memory:
            return self
        resolved = cast(Parallel, self.resolve_strategy(placement, self.framework_compute_model))
        return replace(self, strategy=replace(strategy, split_points=resolved.split_points))

    def strategy_for_framework(self, placement: Placement, compute_model: ComputeModel) -> Strategy:
        """Return the strategy as the framework runs it. Its model- and cluster-dependent options may be unresolved.

        Raises:
            StrategyError: If only geartrain implements the strategy, but another framework was requested.
        """
        strategy = self.strategy
        args = (self.workload, placement, self.batch, compute_model)
        if strategy.framework is None and not self.framework_profile.is_eager:
            strategy = self._as_parallel_layout(resolve_with_costs(strategy, *args))
        if self.framework and strategy.framework is not None:
            strategy = replace(cast(Parallel, strategy), framework=self.framework)
        return strategy

    def _as_parallel_layout(self, resolved: Strategy) -> Parallel:
        if isinstance(resolved, ParallelPreset):
            parallel = resolved.parallel(self.ranks)
            # Each framework chooses its own pipeline stages, unless the user has.
            if isinstance(self.strategy, PipelineOptions) and self.strategy.split_points is None:
                return replace(parallel, split_points=None)
            return parallel
        count = resolved.num_microbatches or 1
        mode = resolved.activation_checkpoint
        for unsharded in (Single, DDP):
            if resolved == unsharded(num_microbatches=count, activation_checkpoint=mode):
                return Parallel(num_microbatches=count, activation_checkpoint=mode)
        raise StrategyError(
            "{} is predicted only for geartrain's own worker, not for {}.\n"
            "  leave out {}, or give a parallel layout such as ddp, fsdp or parallel",
            str(self.strategy),
            str(self.assumed_framework),
            Option("framework"),
        )

    @property
    def workload_in_compute_dtype(self) -> Workload:
        """The workload converted to the dtype that the strategy computes in. MFU and efficiency are based on it."""
        workload = self.framework_profile.adapt_workload(self.workload)
        if isinstance(self.strategy, PrecisionOptions):
            return with_param_dtype(workload, self.strategy.param_dtype)
        return workload

    @property
    def service_placements(self) -> tuple[ServicePlacement, ...]:
        """The non-training ranks, such as parameter servers, that the strategy needs in addition to the workers."""
        return tuple(self.strategy.roles(self.ranks).services)

    def placement(self) -> Placement:
        """Place the ranks on the cluster and split the batch among the workers.

        Raises:
            PlacementError: If the ranks do not fit on the cluster.
            TaskError: If a worker would get no samples.
        """
        if self.ranks >= 1:
            check_batch_size(self.strategy, self.ranks, self.batch)
        place = partial(Placement, self.cluster, self.ranks, self.service_placements)
        if self.cluster.batch_split == "speed":
            return set_node_speeds(place(), self.workload, self.batch, self.framework_compute_model)
        return _placements.get_or_compute((IdentityKey(self.cluster), self.ranks, self.service_placements), place)

    @property
    def local_batch_text(self) -> str:
        """The per-worker batch size, or its range, as text."""
        sizes = local_batch_sizes(self.placement(), self.batch, self.strategy.data_shard)
        smallest = min(sizes)
        largest = max(sizes)
        if largest - smallest < 2:  # equal except for the remainder
            return f"{self.batch // self.ranks} sample(s)"
        return f"{smallest} to {largest} sample(s)"

    def __str__(self) -> str:
        network = "" if self.bandwidth is None else f" at {format_bandwidth(self.bandwidth)}"
        return f"{self.strategy} on {self.cluster.name}{network} with {self.ranks} worker(s)"
