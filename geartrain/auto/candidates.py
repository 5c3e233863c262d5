"""Finds the ways to train on one set of workers."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property

from geartrain.auto import rule
from geartrain.auto.job import AutoJob
from geartrain.auto.layout_search.bounds import LayoutBounds
from geartrain.auto.layout_search.mesh_search import MeshSearch
from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.auto.layout_search.request import LayoutRequest
from geartrain.auto.layout_search.space import CandidateLayout, LayoutSearchSpace
from geartrain.auto.local_steps import LocalSteps, suggest_local_steps
from geartrain.auto.subsets import Ranks
from geartrain.common.errors import ConfigurationError
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.core.sync_batch_norm import check_sync_batch_norm
from geartrain.simulator.cluster.spec import Cluster, select_workers
from geartrain.simulator.costs.terms import local_batch_sizes
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.workload.spec import Layer
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single

_NUM_SMALL_BUCKETS = 8
_DELAYS_PER_ROUND = 3  # the two phases of an exchange, and a margin

_TIGHT_FIT_PENALTY = 1.5
"""Higher than in the layout search, since nobody reviews this choice. Activation checkpointing costs less."""

# Tensor and context parallelism are only predicted (`auto/prediction.py`), because they do not work with every model.
_SPLIT_LAYOUTS = LayoutSearchSpace(
    axes=("pp",),
    shardings=("zero3", "zero3_no_reshard"),
    checkpoints=("none", "full"),
    schedules=("1f1b",),
    supports=lambda layout: not layout.cpu_offload,
)
_REPLICATED_LAYOUTS = replace(_SPLIT_LAYOUTS, axes=(), shards_state=False)


@dataclass(frozen=True, kw_only=True)
class AutoCandidate:
    """One way to run a job.

    Attributes:
        ranks: The workers that train.
        exchange: The strategy that synchronizes the replicas, without the options of the layout.
        step_factor: See `rule.step_factor`.
        early_fraction: The part of the steps that come before look-ahead begins.
        method: The strategy that has found it, if the layout search has not. `layout` then says nothing.
    """

    ranks: Ranks
    layout: CandidateLayout
    exchange: Strategy
    prediction: Prediction
    step_factor: float
    early_fraction: float = 0.0
    method: type[Strategy] | None = None

    @property
    def strategy(self) -> Strategy:
        return self.prediction.spec.strategy

    @property
    def is_exact(self) -> bool:
        return self.exchange.effect == "exact"

    @property
    def has_spare_memory(self) -> bool:
        return self.prediction.verdict == "fits"

    @property
    def step_time(self) -> float:
        """The mean seconds of a step. Those before look-ahead begins hide no communication."""
        return self.prediction.step_time + self.early_fraction * self.prediction.hidden_communication

    @property
    def estimate(self) -> rule.Estimate:
        """What the rule compares. A candidate that may run out of memory counts as slower."""
        step_time = self.step_time
        if self.prediction.verdict == "tight":
            step_time *= _TIGHT_FIT_PENALTY
        return rule.Estimate(step_time=step_time, step_factor=self.step_factor, is_exact=self.is_exact)

    @property
    def time_to_quality(self) -> float:
        """The seconds for the progress of one exact step."""
        return self.estimate.time_to_target


class CandidateSearch:
    """Searches layouts and exchanges for the workers `ranks` of a job.

    Args:
        cluster: The job's cluster, with the batch split to use.

    Attributes:
        placement: These workers, with the speeds of their shares.
        plain_layout: The layout of `plain`.
        largest_share: The most samples of one worker in a step.
        too_large: The predictions so far that do not fit in memory.
    """

    def __init__(self, job: AutoJob, ranks: Ranks, cluster: Cluster) -> None:
        self._job = job
        self.ranks = ranks
        if ranks != job.all_ranks:
            cluster = select_workers(cluster, ranks)
        self._request = LayoutRequest(
            workload=job.workload,
            cluster=cluster,
            compute_model=job.compute_model,
            framework=job.framework,
        )
        self._predictor = LayoutPredictor(self._request)
        self._plain_spec = self._request.run_spec(DDP(), len(ranks), job.batch)
        self.plain_layout = CandidateLayout(ranks=len(ranks), batch=job.batch)
        self.placement = self._plain_spec.placement()
        self.largest_share = max(local_batch_sizes(self.placement, job.batch))
        self._node_sizes = list(Counter(self.placement.nodes).values())
        self.too_large: list[Prediction] = []

    @cached_property
    def plain(self) -> Prediction:
        """The prediction of `ddp` with default options. Raises `ConfigurationError` if the job is invalid."""
        return self._with_sparse_traffic(predict(self._plain_spec, self._predictor.costs))

    @cached_property
    def replicated(self) -> AutoCandidate | None:
        """The fastest exact candidate in which each node holds a whole replica, or None if none fits."""
        if self._job.has_fixed_layout:  # it is already running, whatever its predicted memory
            return self._candidate(self.plain_layout, DDP())
        return self._fit(self.plain_layout, DDP())

    def split(self, time_to_beat: float = math.inf) -> AutoCandidate | None:
        """Return the fastest way to shard or pipeline the model over these workers, if it beats `time_to_beat`."""
        job = self._job
        if len(self.ranks) == 1 or job.needs_replica_per_node or not job.can_split_model:
            return None
        spaces = [replace(_SPLIT_LAYOUTS, axes=())]
        if not job.has_data_per_worker:  # all stages of a pipeline read the same samples
            spaces.insert(0, _SPLIT_LAYOUTS)
        for space in spaces:
            found = self._search(space, DDP())
            if found is None or found.time_to_quality >= time_to_beat:
                return None
            if self._suits_task(found):
                return found
        return None

    def with_small_buckets(self, candidate: AutoCandidate) -> AutoCandidate | None:
        """Return `candidate` with smaller buckets, if its model fills too few to overlap them with backward."""
        exchange = candidate.exchange
        if len(self.ranks) == 1 or candidate.strategy.splits_model or not isinstance(exchange, DDP) or exchange.delay:
            return None
        bucket_size = 2 ** (self._job.workload.gradient_bytes // _NUM_SMALL_BUCKETS).bit_length()
        if bucket_size >= (exchange.bucket_size or 0):
            return None
        return self._candidate(candidate.layout, replace(exchange, bucket_size=bucket_size))

    def four_bits(self, time_to_beat: float) -> Iterator[AutoCandidate]:
        """Yield the candidate of the table in `rule.py` and its variants, unless it cannot beat `time_to_beat`."""
        base = self.replicated
        # Predicting a codec takes seconds of imports, so it is avoided where it cannot win.
        if base is None or base.layout.dp_replicate == 1 or base.prediction.compute >= time_to_beat:
            return
        candidate = self._fit(base.layout, rule.BLOCKING)
        if candidate is None:
            return
        if self._job.can_look_ahead and not candidate.strategy.splits_model:
            ahead = self._candidate(candidate.layout, rule.LOOK_AHEAD)
            # Its second optimizer step may take longer than the exchange that it hides.
            if ahead is not None and ahead.has_spare_memory and ahead.estimate.step_time < candidate.estimate.step_time:
                candidate = ahead
        yield candidate
        for variant in (self.with_small_buckets(candidate), self._with_state_on_device(candidate)):
            if variant is not None:
                yield variant

    def suggest_local_steps(self, time_to_beat: float) -> LocalSteps | None:
        """Return a setting of `local_sgd` for these workers, if it reaches the same loss much sooner."""
        base = self.replicated
        if base is None or base.layout.dp_replicate == 1 or base.strategy.splits_model:
            return None
        if rule.MIN_GAIN * base.prediction.compute > time_to_beat:
            return None
        blocking = self.predict(base.layout, replace(rule.BLOCKING, overlap=False))
        if blocking is None:
            return None
        ranks = range(self.placement.num_workers)
        latency = _DELAYS_PER_ROUND * max(self.placement.route(0, rank).delay for rank in ranks[1:]) + blocking.wait
        return suggest_local_steps(
            compute=blocking.compute,
            transfer=max(0.0, blocking.step_time - blocking.compute - latency),
            latency=latency,
            replicas=base.layout.dp_replicate,
            steps=self._job.steps,
            time_to_beat=time_to_beat,
        )

    def _with_state_on_device(self, candidate: AutoCandidate) -> AutoCandidate | None:
        """Return `candidate` without the copies to host memory, if it has any and the device has room."""
        # A node that joins an elastic job later may have less memory.
        if self._job.needs_replica_per_node or not any(candidate.prediction.peak_memory.host.values()):
            return None
        resident = self._candidate(candidate.layout, replace_options(candidate.exchange, offload_state=False))
        if resident is None or not resident.has_spare_memory:
            return None
        return resident

    def predict(self, layout: CandidateLayout, exchange: Strategy) -> Prediction | None:
        """Return the prediction of `exchange` in `layout`, or None if the job cannot run that."""
        job = self._job
        if self._shards_across_disks(layout):
            return None
        if exchange.needs_dense_gradients and job.workload.sparse_gradient_modules:
            return None
        try:
            strategy = self._strategy_of(layout, exchange)
            if job.task is not None and job.task.sync_batch_norm:
                check_sync_batch_norm(strategy)
            if job.task is not None and exchange != DDP():
                exchange.check_task(job.task, layout.dp_replicate)
        except ConfigurationError:
            return None
        prediction = self._predictor(strategy, layout.ranks, layout.batch)
        if prediction is None:
            return None
        if not prediction.fits:
            self.too_large.append(prediction)
        return self._with_sparse_traffic(prediction)

    def _fit(self, first_guess: CandidateLayout, exchange: Strategy) -> AutoCandidate | None:
        """Return `exchange` in the layout `first_guess` or, if memory is short, in the fastest layout that fits."""
        candidate = self._candidate(first_guess, exchange)
        if candidate is None or candidate.has_spare_memory:
            return candidate
        if self._job.has_fixed_layout:
            return candidate if candidate.prediction.fits else None

        whole = self._search(replace(_REPLICATED_LAYOUTS, largest_share=self.largest_share), exchange)
        per_node = math.gcd(*self._node_sizes)
        if (whole is not None and whole.has_spare_memory) or per_node == 1 or not self._job.can_split_model:
            return whole
        sharded = self._search(replace(_SPLIT_LAYOUTS, axes=(), dp_shard=per_node), exchange)
        if sharded is None or not self._suits_task(sharded):
            return whole
        if whole is not None and whole.time_to_quality < sharded.time_to_quality:
            return whole
        return sharded

    def _shards_across_disks(self, layout: CandidateLayout) -> bool:
        if not self._job.disk_by_rank:
            return False
        disks = [self._job.disk_by_rank[rank] for rank in self.ranks]
        group_size = layout.dp_shard * layout.cp * layout.tp  # these axes join adjacent ranks
        return any(len(set(disks[start : start + group_size])) > 1 for start in range(0, len(disks), group_size))

    def _search(self, space: LayoutSearchSpace, exchange: Strategy) -> AutoCandidate | None:
        if not self._job.can_use_microbatches:
            space = replace(space, axes=(), microbatches=False)
        predictor = _ExchangePredictor(replace(self._request, layout_space=space), self, exchange)
        found = MeshSearch(predictor, len(self.ranks), self._job.batch).run()
        if not found:
            return None
        best = self._candidate(found[0].layout, exchange)
        if best is None or best.has_spare_memory or best.layout.activation_checkpoint == "full":
            return best
        safer = self._search(replace(space, checkpoints=("full",)), exchange)
        if safer is not None and safer.time_to_quality < best.time_to_quality:
            return safer
        return best

    def _candidate(self, layout: CandidateLayout, exchange: Strategy) -> AutoCandidate | None:
        prediction = self.predict(layout, exchange)
        if prediction is None:
            return None
        factor = rule.step_factor(exchange, replicas=layout.dp_replicate)
        early_steps = exchange.delay_after if isinstance(exchange, DDP) else 0
        return AutoCandidate(
            ranks=self.ranks,
            layout=layout,
            exchange=exchange,
            prediction=prediction,
            step_factor=factor,
            early_fraction=min(1.0, early_steps / (self._job.steps or math.inf)),
        )

    def _suits_task(self, candidate: AutoCandidate) -> bool:
        """Return whether the task's model can be split in this way. This is too slow to ask of every layout."""
        if self._job.task is None:
            return True
        spec = candidate.prediction.spec
        try:
            resolved = spec.resolve_strategy(self.placement, spec.framework_compute_model)
            resolved.check_task(self._job.task, len(self.ranks))
        except ConfigurationError:
            return False
        return True

    def _strategy_of(self, layout: CandidateLayout, exchange: Strategy) -> Strategy:
        if layout.dp_shard == 1 and layout.pp == 1:
            if layout.ranks == 1:
                exchange = Single()
            return replace_options(
                exchange, num_microbatches=layout.num_microbatches, activation_checkpoint=layout.activation_checkpoint
            )
        if exchange == DDP() and not self._job.needs_replica_per_node:
            return layout.to_preset_strategy()
        return replace(layout.to_parallel_strategy(), dp_shard=layout.dp_shard, replicate=exchange)

    def _with_sparse_traffic(self, prediction: Prediction) -> Prediction:
        """Correct the step time of sparse tables. Cost models count all rows, but a step handles only those it uses."""
        job = self._job
        if not job.workload.sparse_gradient_modules or not isinstance(prediction.spec.strategy, DDP | Single):
            return prediction
        workload = replace(job.workload, layers=tuple(_with_touched_rows(job, layer) for layer in job.workload.layers))
        corrected = predict(replace(prediction.spec, workload=workload))
        return replace(corrected, spec=prediction.spec, memory=prediction.memory, fits=prediction.fits)


class _ExchangePredictor(LayoutPredictor):
    """Lets `MeshSearch` predict each layout together with one exchange."""

    def __init__(self, request: LayoutRequest, search: CandidateSearch, exchange: Strategy) -> None:
        super().__init__(request)
        self._search = search
        self._exchange = exchange

    def bounds(self, layout: CandidateLayout) -> LayoutBounds | None:
        # The bounds assume an uncompressed all-reduce, and take longer to find than the cost of an unsplit model.
        if self._exchange != DDP() or layout.dp_shard * layout.pp == 1:
            return None
        return super().bounds(layout)

    def predict_layout(self, layout: CandidateLayout) -> Prediction | None:
        return self._search.predict(layout, self._exchange)


def _with_touched_rows(job: AutoJob, layer: Layer) -> Layer:
    """Shrink a sparse table to the size whose all-reduce sends as much as the all-gather of its touched rows."""
    if layer.name not in job.workload.sparse_gradient_modules:
        return layer
    lookups = job.batch * sum(kernel.lookup.per_sample for kernel in layer.forward_kernels if kernel.lookup)
    parameters = []
    for parameter in layer.parameters:
        rows = max(1, min(parameter.shape[0], round(lookups / 2)))
        parameters.append(replace(parameter, shape=(rows, *parameter.shape[1:])))
    return replace(layer, parameters=tuple(parameters))
