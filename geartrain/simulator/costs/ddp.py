"""The cost models of `ddp` and `single`."""

from __future__ import annotations

import math
from functools import partial

from geartrain.comm.offload_plan import offload_bucket_numel
from geartrain.simulator.compute.models import ComputeTimeFn
from geartrain.simulator.costs import elastic
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.bucket import BucketCost, Shapes
from geartrain.simulator.costs.gradient_exchange import BucketCostFn, bucketed_step_cost, delayed_step_cost
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Traffic
from geartrain.simulator.graph.checkpointed_workload import checkpointed_workload
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single, require_single_worker


class DDPCostModel(CostModel):
    """The cost of a step of `ddp`."""

    strategy: DDP
    includes_accumulation = True

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        workload = checkpointed_workload(workload, strategy.activation_checkpoint)
        bucket_cost = partial(self._all_reduce_cost, workload, placement, compute_model)
        blocking = False
        bucket_numel = None
        optimizer_fraction = 1.0
        uses_reducer = strategy.all_reduce_algorithm is None and placement.num_ranks > 1
        if uses_reducer:
            parts = strategy.exchange_parts
            corrects_momentum = strategy.momentum_correction
            if corrects_momentum is None:
                corrects_momentum = (
                    parts.error_feedback and workload.recipe.optimizer == "momentum" and not strategy.delay
                )
            bucket_cost = partial(self._reduction_cost, placement, compute_model, corrects_momentum)
            # Sends and receives run inline unless they overlap with backward.
            blocking = parts.exchange.blocks and not strategy.overlap
            if corrects_momentum and parts.codec.aggregation == "pairs":
                optimizer_fraction = 0.0  # The residuals hold the momentum, so SGD has no state.
            if strategy.may_offload:
                bucket_numel = offload_bucket_numel(sum(parameter.numel for parameter in workload.parameters))
            if bucket_numel is not None:
                bucket_cost = partial(self._offloaded_cost, bucket_cost, placement, bucket_numel)
                blocking = not strategy.overlap
        if strategy.delay and not (strategy.looks_ahead and placement.num_workers == 1):
            return delayed_step_cost(
                workload,
                placement,
                batch,
                compute_model,
                bucket_cost,
                bucket_size=strategy.bucket_size,
                num_microbatches=strategy.num_microbatches,
                includes_weighting=uses_reducer,
                looks_ahead=strategy.looks_ahead,
                bucket_numel=bucket_numel,
            )
        return bucketed_step_cost(
            workload,
            placement,
            batch,
            compute_model,
            bucket_cost,
            bucket_size=strategy.bucket_size,
            overlap=strategy.overlap,
            num_microbatches=strategy.num_microbatches,
            blocking=blocking,
            optimizer_fraction=optimizer_fraction,
            bucket_numel=bucket_numel,
        )

    def _offloaded_cost(
        self,
        resident_cost: BucketCostFn,
        placement: Placement,
        bucket_numel: int,
        shapes: Shapes,
        dtype: str,
        estimate_time: ComputeTimeFn,
    ) -> BucketCost:
        from geartrain.simulator.costs.exchange import DTYPES
        from geartrain.simulator.costs.offload import offloaded_reduction_cost

        return offloaded_reduction_cost(
            lambda bucket_shapes: resident_cost(bucket_shapes, dtype, estimate_time),
            shapes,
            DTYPES[dtype],
            placement,
            bucket_numel=bucket_numel,
            values_on_host=bool(self.strategy.delay),
        )

    def _all_reduce_cost(
        self,
        workload: Workload,
        placement: Placement,
        compute_model: ComputeModel,
        shapes: Shapes,
        dtype: str,
        estimate_time: ComputeTimeFn,
    ) -> BucketCost:
        """Return the cost of a bucket that is only all-reduced. Nothing has to run for it, so it needs no PyTorch."""
        numel = sum(math.prod(shape) for shape in shapes)
        algorithm = self.strategy.all_reduce_algorithm or "native"  # a single worker sends nothing with any exchange
        latency = 0.0
        if algorithm == "native" and elastic.is_elastic(placement):
            collective = elastic.collective_cost(placement, "all_reduce", numel * workload.element_size)
            seconds = collective.seconds
            latency = collective.latency
            sent = collective.sent
        elif algorithm == "native":
            seconds, sent = cost_terms.backend_all_reduce_cost(placement, numel, workload)
        else:
            seconds, sent = cost_terms.p2p_collective_cost(
                placement, "all_reduce", algorithm, numel, workload, compute_model
            )
        return BucketCost(encode_time=0.0, comm_time=seconds, decode_time=0.0, latency=latency, sent=sent)

    def _reduction_cost(
        self,
        placement: Placement,
        compute_model: ComputeModel,
        corrects_momentum: bool,
        shapes: Shapes,
        dtype: str,
        estimate_time: ComputeTimeFn,
    ) -> BucketCost:
        strategy = self.strategy
        from geartrain.simulator.costs.exchange import add_momentum_cost, meta_spec, reduction_cost

        is_masked = corrects_momentum and strategy.exchange_parts.codec.aggregation == "pairs"
        cost = reduction_cost(
            strategy,
            shapes,
            dtype,
            placement,
            estimate_time,
            is_weighted=not strategy.delay,
            momentum_correction=is_masked,
            compute_model=compute_model,
        )
        if corrects_momentum and not is_masked:
            return add_momentum_cost(cost, meta_spec(shapes, dtype), estimate_time)
        return cost


class SingleCostModel(CostModel):
    """The cost of a step of `single`."""

    strategy: Single
    includes_accumulation = True

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        require_single_worker(placement.num_workers)
        workload = checkpointed_workload(workload, strategy.activation_checkpoint)
        microbatches = cost_terms.split_microbatches(placement, batch, strategy.num_microbatches)
        _, first_sizes = microbatches[0]  # the largest, which set the peak memory
        _, last_sizes = microbatches[-1]
        compute = cost_terms.slowest_worker_compute(
            workload, placement, batch, compute_model, buckets=False, batch_sizes=last_sizes
        )
        accumulation_seconds = cost_terms.accumulation_time(workload, placement, microbatches, compute_model)
        return Cost(
            compute=accumulation_seconds + compute.forward_backward + compute.update,
            sent=(Traffic(),) * placement.num_ranks,
            memory=cost_terms.worker_memory(
                workload, max(first_sizes), gradients="kept" if strategy.num_microbatches > 1 else "fresh"
            ),
        )
