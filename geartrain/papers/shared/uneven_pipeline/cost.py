"""Time, traffic and memory of pipeline stages that have different numbers of replicas.

    compute     a chunk's blocks on the slowest replica, for the largest share of a micro-batch
    transfer    the concurrent messages of one micro-batch between two chunks, on the cluster's links
    all-reduce  the native all-reduce of gradients and loss statistics, over all ranks that hold the parameters;
                a stage's buckets start during its last backward pass

Contention between different transfers and all-reduces is ignored. If micro-batches differ by a sample, times are those
of the larger size.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import chain

from geartrain.core.gradients.bucket_plan import DEFAULT_BUCKET_SIZE, assign_buckets
from geartrain.papers.shared.uneven_pipeline.list_scheduling import StageTransferTimes
from geartrain.papers.shared.uneven_pipeline.stage_plan import (
    LOSS_SUMS_BYTES,
    NUM_LOSS_SUMS,
    plan_activation_transfers,
    split_sample_ranges,
)
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.models import step_times
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.terms import ComputeModel, OpCost, Placement, Traffic, TransferSpec, Workload
from geartrain.simulator.network.transfer_times import native_collective_cost, transfer_time
from geartrain.simulator.workload.pipeline_chunks import chunks_by_parameter, layers_by_block

Ranks = tuple[int, ...]


@dataclass(frozen=True)
class ParameterCount:
    """The number of elements and of tensors in a set of parameters."""

    numel: int = 0
    tensors: int = 0

    def __add__(self, other: ParameterCount) -> ParameterCount:
        return ParameterCount(self.numel + other.numel, self.tensors + other.tensors)


@dataclass(frozen=True)
class AllReduceCost:
    """The seconds of an all-reduce, those of them that follow the last backward pass, and each rank's traffic."""

    seconds: float
    exposed: float
    sent: Sequence[Traffic]


class WorkloadStageCostModel:
    """Estimates the cost of running ranges of a workload's blocks on groups of ranks. Times are in seconds.

    Args:
        batch: Global batch size in samples.

    Attributes:
        microbatch_size: Number of samples in the largest micro-batch.
    """

    def __init__(
        self, workload: Workload, placement: Placement, batch: int, num_microbatches: int, compute_model: ComputeModel
    ) -> None:
        self.workload = workload
        self.placement = placement
        self._compute_model = compute_model
        self.batch = batch
        self.num_microbatches = num_microbatches
        self.microbatch_size = math.ceil(batch / num_microbatches)
        self.num_blocks = len(workload.blocks)
        self.num_devices = placement.num_workers
        self._parameters_by_blocks: dict[tuple[int, ...], ParameterCount] = {}
        single_blocks = [range(block, block + 1) for block in range(self.num_blocks)]
        self._blocks_by_parameter = chunks_by_parameter(workload, single_blocks)
        for parameter in workload.parameters:
            users = self._blocks_by_parameter[parameter.name]
            count = self._parameters_by_blocks.get(users, ParameterCount())
            self._parameters_by_blocks[users] = count + ParameterCount(parameter.numel, 1)
        self._activation_bytes = self._prefix_sums_by_block([layer.activation for layer in workload.layers])
        # Searches ask for the same values many times.
        self.count_parameters = cache(self._count_parameters)
        self.representative_ranks = cache(self._one_rank_per_device_type)
        self._cumulative_times = cache(self._compute_cumulative_times)
        self._memory_bound_time = cache(self._compute_memory_bound_time)

    def _prefix_sums_by_block(self, layer_values: Sequence[float]) -> list[float]:
        """Return, for each block boundary, the sum of a per-layer quantity over all layers before it."""
        sums = [0.0]
        for layers in layers_by_block(self.workload):
            sums.append(sums[-1] + sum(layer_values[layer] for layer in layers))
        return sums

    def _count_parameters(self, blocks: range | tuple[int, ...]) -> ParameterCount:
        """Count the trainable parameters that any of `blocks` uses."""
        total = ParameterCount()
        for users, count in self._parameters_by_blocks.items():
            if any(user in blocks for user in users):
                total += count
        return total

    def parameters_by_chunks(self, chunks: Sequence[range]) -> dict[tuple[int, ...], ParameterCount]:
        """Count the trainable parameters by the indices of the chunks that use them. Tied weights have several."""
        counts: dict[tuple[int, ...], ParameterCount] = {(index,): ParameterCount() for index in range(len(chunks))}
        for users, count in self._parameters_by_blocks.items():
            key = tuple(index for index, blocks in enumerate(chunks) if not set(users).isdisjoint(blocks))
            counts[key] = counts.get(key, ParameterCount()) + count
        return counts

    # Compute

    def _one_rank_per_device_type(self, ranks: Ranks) -> Ranks:
        """Return one of `ranks` for each combination of device and speed among them."""
        first: dict[tuple[Device, float], int] = {}
        for rank in ranks:
            first.setdefault((self.placement.device(rank), self.placement.speed(rank)), rank)
        return tuple(first.values())

    def _compute_cumulative_times(self, rank: int, samples: int) -> tuple[list[float], list[float]]:
        times = step_times(self.workload, self.placement.device(rank), samples, self._compute_model)
        return self._prefix_sums_by_block(times.forward), self._prefix_sums_by_block(times.backward)

    def _compute_memory_bound_time(self, nbytes: int, num_kernels: int, ranks: Ranks) -> float:
        if not nbytes:
            return 0.0
        cost = OpCost("copy", 0.0, nbytes, self.workload.dtype, num_kernels)
        return max(cost_terms.op_time(cost, self.placement, rank, self._compute_model) for rank in ranks)

    def elementwise_time(self, parameters: ParameterCount, accesses: int, ranks: Ranks) -> float:
        """Return the time of one kernel per parameter that reads or writes `accesses` tensors of its size."""
        nbytes = accesses * parameters.numel * self.workload.element_size
        return self._memory_bound_time(nbytes, parameters.tensors, self.representative_ranks(ranks))

    def forward_backward_times(self, blocks: range, ranks: Ranks) -> tuple[float, float]:
        """Return the slowest replica's forward and backward time for a micro-batch, without gradient accumulation."""
        samples = self.max_samples_per_replica(ranks)
        times = []
        for rank in self.representative_ranks(ranks):
            forward_sums, backward_sums = self._cumulative_times(rank, samples)
            speed = self.placement.speed(rank)
            forward = (forward_sums[blocks.stop] - forward_sums[blocks.start]) / speed
            backward = (backward_sums[blocks.stop] - backward_sums[blocks.start]) / speed
            # A chunk clones the activations that it receives and sends. A copy reads and writes each byte.
            input_copy = self._memory_bound_time(2 * samples * self.boundary_activation_bytes(blocks.start), 1, (rank,))
            output_copy = self._memory_bound_time(2 * samples * self.boundary_activation_bytes(blocks.stop), 1, (rank,))
            times.append((forward + input_copy + output_copy, backward + input_copy))
        return max(times, key=sum)

    def compute_times(self, blocks: range, ranks: Ranks) -> tuple[float, float]:
        """Return the mean forward and backward time of a micro-batch if gradients accumulate over the whole step."""
        forward, backward = self.forward_backward_times(blocks, ranks)
        # Every micro-batch but the first adds to the gradients: two reads and one write.
        accumulation = self.elementwise_time(self.count_parameters(blocks), 3, ranks)
        return forward, backward + accumulation * (1 - 1 / self.num_microbatches)

    def optimizer_step_time(self, parameters: ParameterCount, ranks: Ranks) -> float:
        """Return the time of an optimizer step, including the copy of the gradients into an all-reduce buffer."""
        numel = parameters.numel
        tensors = parameters.tensors
        seconds = 0.0
        for rank in self.representative_ranks(ranks):
            update = cost_terms.update_time(self.placement, rank, numel, tensors, self.workload, self._compute_model)
            seconds = max(seconds, update)
        if len(ranks) > 1:
            seconds += self.elementwise_time(ParameterCount(numel, 1), 2, ranks)
        return seconds

    def max_samples_per_replica(self, ranks: Ranks) -> int:
        """Return the largest number of samples that one of the replicas `ranks` gets from a micro-batch."""
        return math.ceil(self.microbatch_size / len(ranks))

    # Communication

    def boundary_activation_bytes(self, cut: int) -> int:
        """Return the activation bytes per sample that enter block `cut`; 0 at either end of the model."""
        if not 0 < cut < self.num_blocks:
            return 0
        block = self.workload.blocks[cut - 1]
        return block.numel * block.element_size

    def _boundary_messages(
        self, cut: int, senders: Ranks, receivers: Ranks, samples: int, frozen: bool
    ) -> tuple[list[TransferSpec], list[TransferSpec]]:
        """Return one micro-batch's activation and gradient messages between blocks `cut - 1` and `cut`."""
        needs_gradients = not frozen and self.count_parameters(range(cut)).tensors > 0
        activations = list[TransferSpec]()
        gradients = list[TransferSpec]()
        for transfer in plan_activation_transfers(samples, len(senders), len(receivers)):
            sender = senders[transfer.sender]
            receiver = receivers[transfer.receiver]
            nbytes = transfer.samples * self.boundary_activation_bytes(cut)
            if sender == receiver:
                continue
            gradient_bytes = LOSS_SUMS_BYTES
            if needs_gradients:
                gradient_bytes += nbytes
            activations.append((sender, receiver, nbytes))
            gradients.append((receiver, sender, gradient_bytes))
        return activations, gradients

    def stage_transfer_times(
        self, cut: int, senders: Ranks, receivers: Ranks, frozen: bool = False
    ) -> StageTransferTimes:
        """Return a micro-batch's transfer times into the stage that starts at block `cut`.

        `frozen` means that no earlier block is trained.
        """
        activations, gradients = self._boundary_messages(cut, senders, receivers, self.microbatch_size, frozen)
        if not activations:
            return StageTransferTimes()
        latency = max(self.placement.route(source, target).latency for source, target, _ in activations)
        # Latency delays a message without occupying the channel, so the schedule counts it separately.
        forward = transfer_time(self.placement, activations) - latency
        backward = transfer_time(self.placement, gradients) - latency
        return StageTransferTimes(forward, backward, latency)

    def boundary_traffic(self, cut: int, senders: Ranks, receivers: Ranks, frozen: bool = False) -> list[Traffic]:
        """Return what each rank sends per step across the stage boundary before block `cut`."""
        sent = [Traffic()] * self.placement.num_ranks
        for samples in split_sample_ranges(self.batch, self.num_microbatches):
            activations, gradients = self._boundary_messages(cut, senders, receivers, len(samples), frozen)
            for source, _, nbytes in (*activations, *gradients):
                sent[source] += Traffic(nbytes=nbytes, messages=1)
        return sent

    def all_reduce_cost(self, parameters: ParameterCount, ranks: Ranks) -> AllReduceCost:
        """Return the time and each rank's traffic to all-reduce gradients and loss statistics over `ranks`."""
        size = self.workload.element_size
        if parameters.tensors and size >= 4:
            buffers = [(parameters.numel + NUM_LOSS_SUMS, size)]
        else:  # the statistics need at least float32
            buffers = [(parameters.numel, size), (NUM_LOSS_SUMS, 4)]
        total = 0.0
        sent = [Traffic()] * self.placement.num_ranks
        for numel, itemsize in buffers:
            if numel and len(ranks) > 1:
                seconds, traffic = native_collective_cost(
                    self.placement, "all_reduce", numel * itemsize, itemsize, ranks
                )
                total += seconds
                for rank, rank_traffic in zip(ranks, traffic, strict=True):
                    sent[rank] += rank_traffic
        return AllReduceCost(seconds=total, exposed=total, sent=sent)

    def overlapped_all_reduce_cost(self, blocks: range, ranks: Ranks) -> AllReduceCost:
        """Return the cost of all-reducing, in buckets and during backward, the parameters that only `blocks` use."""
        size = self.workload.element_size
        parameters = []
        for parameter in self.workload.parameters:
            if all(user in blocks for user in self._blocks_by_parameter[parameter.name]):
                parameters.append(parameter)
        sizes = [size * parameter.numel for parameter in parameters]
        buckets = assign_buckets(sizes, [0] * len(sizes), DEFAULT_BUCKET_SIZE)
        numels = [sum(parameters[index].numel for index in bucket) for bucket in buckets]

        # The last bucket carries the loss statistics, so it waits for the end of backward.
        last = ParameterCount(numels[-1], len(buckets[-1])) if buckets else ParameterCount()
        last_cost = self.all_reduce_cost(last, ranks)
        time_left = self._backward_time_after_gradients(blocks, ranks) if len(buckets) > 1 else {}
        seconds = last_cost.seconds
        sent = list(last_cost.sent)
        end = -math.inf  # counted from the end of backward
        for bucket, numel in zip(buckets[:-1], numels, strict=False):
            bucket_seconds, traffic = native_collective_cost(self.placement, "all_reduce", numel * size, size, ranks)
            ready = -min(time_left.get(parameters[index].name, 0.0) for index in bucket)
            end = max(end, ready) + bucket_seconds
            seconds += bucket_seconds
            for rank, rank_traffic in zip(ranks, traffic, strict=True):
                sent[rank] += rank_traffic
        return AllReduceCost(seconds, max(0.0, end) + last_cost.seconds, sent)

    def _backward_time_after_gradients(self, blocks: range, ranks: Ranks) -> dict[str, float]:
        """Return, by parameter name, for how long the slowest replica's backward pass continues after its gradient."""
        samples = self.max_samples_per_replica(ranks)
        candidates = []
        for rank in self.representative_ranks(ranks):
            times = step_times(self.workload, self.placement.device(rank), samples, self._compute_model)
            candidates.append([seconds / self.placement.speed(rank) for seconds in times.backward])
        backward = max(candidates, key=sum)
        time_left = {}
        seconds = 0.0
        for block in blocks:
            for layer in layers_by_block(self.workload)[block]:
                for parameter in self.workload.layers[layer].parameters:
                    time_left[parameter.name] = seconds
                seconds += backward[layer]
        return time_left

    def all_reduce_time(self, blocks: range, ranks: Ranks) -> float:
        return self.all_reduce_cost(self.count_parameters(blocks), ranks).seconds

    # Memory

    def activation_memory(self, blocks: range, ranks: Ranks) -> float:
        """Return the bytes that a replica saves for the backward pass of one micro-batch."""
        bytes_per_sample = self._activation_bytes[blocks.stop] - self._activation_bytes[blocks.start]
        return self.max_samples_per_replica(ranks) * bytes_per_sample

    def memory(self, chunks: Iterable[range], ranks: Ranks, activations: float) -> dict[str, int]:
        """Return a rank's memory by category if it holds the pipeline `chunks` and `activations` bytes for backward."""
        chunks = list(chunks)
        blocks: range | tuple[int, ...]
        if len(chunks) == 1:
            blocks = chunks[0]  # a range is a faster cache key
        else:
            blocks = tuple(chain.from_iterable(chunks))
        nbytes = self.count_parameters(blocks).numel * self.workload.element_size
        frozen_bytes = self.workload.memory.buffers if self.workload.memory else 0

        # The messages of all micro-batches may be in memory at once, since receives are posted early.
        boundary_bytes = 0
        for chunk in chunks:
            boundary_bytes += self.boundary_activation_bytes(chunk.start) + self.boundary_activation_bytes(chunk.stop)
        message_bytes = self.num_microbatches * self.max_samples_per_replica(ranks) * boundary_bytes
        bucket_bytes = 0
        if len(ranks) > 1:  # the last all-reduce buffer is allocated after the activations have been freed
            bucket_bytes = max(0, nbytes - round(activations))
            if nbytes > DEFAULT_BUCKET_SIZE:  # the earlier ones are not
                bucket_bytes = max(bucket_bytes, DEFAULT_BUCKET_SIZE)
        return {
            "parameters": nbytes + frozen_bytes * len(blocks) // self.num_blocks,
            "gradients": nbytes,
            "optimizer": round(nbytes * self.workload.optimizer_state),
            "activations": round(activations) + message_bytes,
            "buckets": bucket_bytes,
        }

    def excess_memory(self, memory: dict[str, int], ranks: Ranks) -> float:
        """Return by how many bytes `memory` exceeds the smallest device of `ranks`, or 0 if it fits."""
        capacity = min(self.placement.device(rank).memory for rank in self.representative_ranks(ranks))
        return max(0.0, sum(memory.values()) - capacity)

    def stage_fits(self, blocks: range, ranks: Ranks) -> bool:
        if len(ranks) > self.batch // self.num_microbatches:
            return False  # some replica would have no sample of some micro-batch
        activations = self.num_microbatches * self.activation_memory(blocks, ranks)
        return not self.excess_memory(self.memory([blocks], ranks, activations), ranks)
