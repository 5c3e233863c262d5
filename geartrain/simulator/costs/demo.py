"""The cost model of `demo`, whose operators are recorded on meta tensors."""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from geartrain.comm.codecs.base import pack_bytes
from geartrain.common.cache import LRUCache
from geartrain.simulator.capture.op_cost import record_op_costs
from geartrain.simulator.compute.models import ComputeTimeFn
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.bucket import BucketCost, Shapes
from geartrain.simulator.costs.exchange import DTYPES
from geartrain.simulator.costs.gradient_exchange import step_cost_for_bucket_assignment
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, OpCost, Placement
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.compressed.demo import DecoupledMomentum, DeMo


class DeMoCostModel(CostModel):
    """The cost of a step of `demo`."""

    strategy: DeMo

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        workers = placement.num_workers

        def bucket_cost(shapes: Shapes, dtype: str, estimate_time: ComputeTimeFn) -> BucketCost:
            key = (self.strategy, shapes, dtype)
            profile = _profiles.get_or_compute(key, lambda: record_step(self.strategy, shapes, DTYPES[dtype]))
            seconds, sent = native_collective_cost(placement, "all_gather", workers * profile.payload_bytes)
            return BucketCost(
                encode_time=estimate_time(profile.encode),
                comm_time=seconds,
                decode_time=workers * estimate_time(profile.add) + estimate_time(profile.update),
                sent=sent,
                residual_bytes=profile.momentum_bytes,
                buffer_bytes=(workers + 1) * profile.payload_bytes,
                scratch_bytes=2 * profile.momentum_bytes,
            )

        # The task's optimizer never runs.
        idle = replace(workload, update_flop=0.0, update_traffic=0.0, update_kernels=0, update_operations=())
        compute = cost_terms.slowest_worker_compute(idle, placement, batch, compute_model, buckets=False)
        everything = [index for index, parameter in enumerate(workload.parameters) if parameter.numel]
        return step_cost_for_bucket_assignment(
            idle,
            placement,
            compute,
            compute_model,
            [everything],
            overlap=False,
            bucket_cost=bucket_cost,
            optimizer_fraction=0.0,
        )


@dataclass(frozen=True, kw_only=True)
class StepProfile:
    """The operators of a step, of which `add` runs once for each worker's payload, and the sizes of its buffers."""

    encode: tuple[OpCost, ...]
    add: tuple[OpCost, ...]
    update: tuple[OpCost, ...]
    payload_bytes: int
    momentum_bytes: int


def record_step(strategy: DeMo, shapes: Shapes, dtype: torch.dtype) -> StepProfile:
    """Record the operators of one step on meta tensors, for parameters of these shapes."""
    parameters = [torch.empty(shape, dtype=dtype, device="meta") for shape in shapes]
    for parameter in parameters:
        parameter.grad = torch.empty_like(parameter)
    momentum = DecoupledMomentum(strategy, parameters)
    learning_rates = [0.1] * len(shapes)
    selection: list[Tensor] = []
    encode = record_op_costs(lambda: momentum.accumulate(learning_rates, 1.0))
    encode += record_op_costs(lambda: selection.extend(momentum.extract()))
    totals = momentum.codec.new_totals()
    return StepProfile(
        encode=encode + record_op_costs(lambda: pack_bytes(selection)),
        add=record_op_costs(lambda: momentum.codec.add(totals, *selection)),
        update=record_op_costs(lambda: momentum.update(momentum.codec.new_totals(), learning_rates, learning_rates)),
        payload_bytes=sum(tensor.nbytes for tensor in selection),
        momentum_bytes=sum(tensor.nbytes for tensor in momentum.momenta),
    )


_profiles: LRUCache[StepProfile] = LRUCache(32)
