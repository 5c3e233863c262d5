"""Cost model of gear training, a pipeline whose model sections (gears) are updated at different rates.

Traffic is exact, and time follows from tracing each stage's micro-batches. Micro-batch j has activations h_j, gradients
g_j and n_j samples of h bytes. f_s and b_s are a stage's forward and backward times, B is the bandwidth and alpha the
latency.

    forward of j in stage s ends     at max(stage free, h_j received) + f_s
    h_j reaches the next stage       at max(that, link free) + n_j h / B + alpha;   the link is free alpha earlier
    backward of j in stage s ends    at max(stage free, g_j received) + b_s  (+ update and all-reduce if due)

Messages between two stages are assumed to be sent one after another. On links so slow that several are in flight, they
share the bandwidth and the first ones arrive later than predicted. Stages start the next step as soon as they can, and
the step time is the resulting period. With one worker per gear, no communication cost and speeds 1-R, it is at most

    T = a_f + max(R (a_f + a_b), R b) + a_b

with a the bottom gear's times of a micro-batch, b the top's, and R the ratio; R b does not count where the top is fast
enough.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ComputeModel, Cost, OpCost, Placement, Traffic, Workload
from geartrain.perf.comm.transfer_times import native_collective_cost, transfer_time
from geartrain.perf.compute.compute import step_times
from geartrain.perf.workload.spec import UNUSED_PARAMS_LAYER, Layer, ParameterSpec
from geartrain.strategies.model_parallel.gear.planning import GearPlan, GearTimes
from geartrain.strategies.model_parallel.gear.section_trainer import overlapping_peers, sample_range

_HEADER_BYTES = 24
_STEPS_TO_STEADY_STATE = 6  # enough to reach the steady state


@dataclass(frozen=True)
class _MicrobatchTimes:
    """Forward and backward seconds of a stage for one micro-batch."""

    forward: float
    backward: float


class GearCost:
    """Predicts step time, traffic and memory of a pipeline whose sections (gears) update at different rates."""

    def __init__(self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel) -> None:
        self._workload, self._placement, self._batch, self._compute_model = workload, placement, batch, compute_model
        self._layers = self._layers_by_block()

    def _layers_by_block(self) -> list[list[Layer]]:
        """Group layers by block. The loss and layers between blocks belong to the preceding block."""
        blocks = self._workload.blocks
        layers_by_block: list[list[Layer]] = [[] for _ in blocks]
        current = 0
        for layer in self._workload.layers:
            if layer.name != UNUSED_PARAMS_LAYER:
                current = next((k for k, block in enumerate(blocks) if block.contains(layer.name)), current)
                layers_by_block[current if layer.name != "(loss)" else -1].append(layer)
        return layers_by_block

    def estimate_block_times(self) -> GearTimes:
        """Predict each model block's compute and transfer time for eight samples, to choose the pipeline split.

        A real run measures the same times with `planning.measure_times`.
        """
        samples = 8
        per_block = [sum(self._forward_backward_seconds(layers, 0, samples)) for layers in self._layers]
        boundary = [0.0] * len(per_block)
        if self._placement.num_workers > 1:
            sizes = [samples * block.numel * block.element_size for block in self._workload.blocks]
            boundary = [
                transfer_time(self._placement, [(0, 1, size)]) + transfer_time(self._placement, [(1, 0, size)])
                for size in sizes
            ]
        return GearTimes(block_compute_seconds=per_block, round_trip_seconds=boundary)

    @cached_property
    def _layer_indices(self) -> dict[int, int]:
        """Map from `id(layer)` to its index in the workload, because comparing layers is slow."""
        return {id(layer): at for at, layer in enumerate(self._workload.layers)}

    def _forward_backward_seconds(self, layers: Sequence[Layer], rank: int, samples: int) -> tuple[float, float]:
        """Return the forward and backward seconds of `layers` on a rank's device."""
        times = step_times(self._workload, self._placement.device(rank), samples, self._compute_model)
        at = [self._layer_indices[id(layer)] for layer in layers]
        speed = self._placement.speed(rank)
        return sum(times.forward[k] for k in at) / speed, sum(times.backward[k] for k in at) / speed

    def cost(self, plan: GearPlan, *, stash: bool, max_in_flight: int, notes: Sequence[str]) -> Cost:
        """Return the time, traffic and memory of one training step with the model split as in `plan`.

        Args:
            stash: Whether stages keep copies of their old weights for the micro-batches in flight.
            max_in_flight: Limit on the micro-batches in flight if the stages run asynchronously, otherwise 0.
        """
        timeline = _StepTimeline(self, plan, stash=stash)
        # Free gears replay only while they have nothing else to do.
        compute = max(timeline.busy_time(index, replay=not max_in_flight) for index in range(len(plan.stages)))
        if max_in_flight:
            crossing = 2 * sum(timeline.inter_stage_transfer_time(0))
            latency_bound = (
                len(timeline.sizes)
                * (sum(t.forward + t.backward for t in timeline.stage_times(0)) + crossing)
                / max_in_flight
            )
            period, period_without_network = max(compute, latency_bound), compute
            notes = [
                *notes,
                "free gears: an estimate, from the busiest gear and from how many messages may be in flight",
            ]
        else:
            period, period_without_network = (
                timeline.steady_state_step_time(include_network=True),
                timeline.steady_state_step_time(include_network=False),
            )
        exposed = max(0.0, period - period_without_network)
        comm_seconds = sum(
            len(timeline.sizes) * sum(timeline.inter_stage_transfer_time(boundary))
            for boundary in range(len(plan.stages) - 1)
        )
        return Cost(
            compute=compute,
            exposed_communication=exposed,
            wait=max(0.0, period_without_network - compute),
            hidden_communication=max(0.0, comm_seconds - exposed),
            sent=self._traffic(plan, timeline, free=bool(max_in_flight)),
            memory=self._peak_memory(plan, timeline),
            notes=tuple(notes),
        )

    def parameters(self, gears: Sequence[int], plan: GearPlan) -> list[ParameterSpec]:
        """Return the trainable parameters of the given model sections (gears)."""
        modules = [self._workload.blocks[index] for gear in gears for index in plan.blocks[gear]]
        return [p for p in self._workload.parameters if any(block.contains(p.name) for block in modules)]

    def updated_parameters(self, gear: int, plan: GearPlan) -> list[ParameterSpec]:
        """Return the parameters that a model section (gear) updates; none if it is frozen."""
        return self.parameters([gear], plan) if plan.speeds[gear] else []

    def _traffic(self, plan: GearPlan, timeline: _StepTimeline, *, free: bool) -> tuple[Traffic, ...]:
        sent = [Traffic()] * self._placement.num_ranks
        for index in range(len(plan.stages) - 1):
            lower, upper = timeline.stage_ranks(index), timeline.stage_ranks(index + 1)
            size = timeline.activation_bytes_per_sample(index)
            for count in timeline.sizes:
                pieces = [(rank, *piece) for rank in lower for piece in overlapping_peers(count, lower, upper, rank)]
                for rank, other, rows in pieces:
                    length = timeline.sizes[0] * size + _HEADER_BYTES if free else (rows.stop - rows.start) * size
                    message = Traffic(nbytes=length, messages=1)
                    sent[rank] += message
                    if free or timeline.receives_gradients(index):
                        sent[other] += message
        for gear, workers in enumerate(plan.workers):
            for _ in range(timeline.updates_per_step(gear) if len(workers) > 1 else 0):
                _, each = self.all_reduce_cost(gear, plan)
                for rank, traffic in zip(workers, each, strict=True):
                    sent[rank] += traffic
        return tuple(sent)

    def all_reduce_cost(self, gear: int, plan: GearPlan) -> tuple[float, tuple[Traffic, ...]]:
        """Return the seconds and per-rank traffic of all-reducing a model section's gradients."""
        size, workers = self._workload.element_size, plan.workers[gear]
        nbytes = sum(p.numel for p in self.updated_parameters(gear, plan)) * size
        if not nbytes or len(workers) == 1:
            return 0.0, (Traffic(),) * len(workers)
        return native_collective_cost(self._placement, "all_reduce", nbytes, size, workers)

    def update_time(self, gear: int, plan: GearPlan) -> float:
        """Return the seconds of one optimizer step of a model section, including its all-reduce."""
        own, rank = self.updated_parameters(gear, plan), plan.workers[gear][0]
        numel = sum(p.numel for p in own)
        if not numel:
            return 0.0
        seconds = cost_terms.update_time(self._placement, rank, numel, len(own), self._workload, self._compute_model)
        if len(plan.workers[gear]) > 1:
            seconds += self.memory_time(rank, 2 * numel, 1) + self.all_reduce_cost(gear, plan)[0]
        return seconds

    def memory_time(self, rank: int, numel: float, kernels: int) -> float:
        """Return the seconds that a rank needs to read or write `numel` elements in `kernels` kernels."""
        nbytes = numel * self._workload.element_size
        work = OpCost("move", 0.0, nbytes, self._workload.dtype, kernels)
        return cost_terms.op_time(work, self._placement, rank, self._compute_model) if kernels else 0.0

    def microbatch_times(self, gear: int, plan: GearPlan, count: int, *, needs_input_grad: bool) -> _MicrobatchTimes:
        """Return the forward and backward seconds of a model section (gear) on its slowest worker.

        The micro-batch has `count` samples.

        Args:
            needs_input_grad: Whether the gear computes its input gradient. This is assumed to be half of its first
                layer's backward, as for matmuls and convolutions.
        """
        workers, times = plan.workers[gear], list[tuple[float, float]]()
        layers = [layer for index in plan.blocks[gear] for layer in self._layers[index]]
        first = [layer for layer in layers if layer.parameters][:1]
        runs_backward = needs_input_grad or bool(self.updated_parameters(gear, plan))
        for rank in workers:
            rows = len(sample_range(count, workers, rank))
            forward, backward = self._forward_backward_seconds(layers, rank, rows) if rows else (0.0, 0.0)
            if gear and not needs_input_grad and rows:
                backward -= self._forward_backward_seconds(first, rank, rows)[1] / 2
            times.append((forward, backward * runs_backward))
        return _MicrobatchTimes(max(f for f, _ in times), max(b for _, b in times))

    def boundary_transfer_time(
        self, plan: GearPlan, lower: range, upper: range, count: int, size: int
    ) -> tuple[float, float]:
        """Return the transmission time and latency, in seconds, of a micro-batch between two stages."""
        flows = [
            (rank, other, (rows.stop - rows.start) * size)
            for rank in lower
            for other, rows in overlapping_peers(count, lower, upper, rank)
        ]
        latency = max((self._placement.route(source, target).latency for source, target, _ in flows), default=0.0)
        return max(0.0, transfer_time(self._placement, flows) - latency), latency

    def _peak_memory(self, plan: GearPlan, timeline: _StepTimeline) -> dict[str, int]:
        """Return the largest per-worker memory: the full model, plus training state for its own sections."""
        workload, peak = self._workload, dict[str, int]()
        for index, gears in enumerate(plan.stages):
            trained_bytes = (
                sum(p.numel for gear in gears for p in self.updated_parameters(gear, plan)) * workload.element_size
            )
            rows = len(sample_range(timeline.sizes[0], timeline.stage_ranks(index), timeline.stage_ranks(index)[0]))
            held = 1 if index == len(plan.stages) - 1 else len(timeline.sizes)
            layers = [layer for gear in gears for block in plan.blocks[gear] for layer in self._layers[block]]
            stage_memory = {
                "parameters": workload.gradient_bytes,
                "gradients": trained_bytes,
                "optimizer": round(trained_bytes * workload.optimizer_state),
                "activations": round(held * rows * sum(layer.activation for layer in layers)),
                "mesh": len(timeline.sizes)
                * rows
                * timeline.activation_bytes_per_sample(min(index, len(plan.stages) - 2))
                if index or held > 1
                else 0,
            }
            peak = max(peak, stage_memory, key=lambda memory: sum(memory.values()))
        return peak


class _StepTimeline:
    """Models when each pipeline stage computes and sends each micro-batch of a training step."""

    def __init__(self, cost_model: GearCost, plan: GearPlan, *, stash: bool) -> None:
        self._cost_model, self._plan, self._stash = cost_model, plan, stash
        count = min(plan.num_microbatches, cost_model._batch)
        self.sizes = [len(sample_range(cost_model._batch, range(count), microbatch)) for microbatch in range(count)]
        self._times = [
            [self._microbatch_times(index, microbatch) for microbatch in range(count)]
            for index in range(len(plan.stages))
        ]

    def _microbatch_times(self, index: int, microbatch: int) -> _MicrobatchTimes:
        gears, cost_model, plan = self._plan.stages[index], self._cost_model, self._plan
        each = [
            cost_model.microbatch_times(
                gear,
                plan,
                self.sizes[microbatch],
                needs_input_grad=bool(gear) and self._has_trainable_earlier_section(gear),
            )
            for gear in gears
        ]
        forward = sum(t.forward for t in each) + (self._weight_stash_time(index) if microbatch == 0 else 0.0)
        adding = sum(self._grad_accumulation_time(gear, microbatch) for gear in gears)
        # One kernel for each non-finite flag (parameter and input gradients), and one for the initial gradient.
        marks = 1 + len(gears) + (1 if index and self._has_trainable_earlier_section(gears[0]) else 0)
        marking = cost_model.memory_time(plan.workers[gears[0]][0], 0.0, marks + (index == len(plan.stages) - 1))
        runs_backward = self._has_trainable_earlier_section(gears[-1] + 1)
        return _MicrobatchTimes(forward, sum(t.backward for t in each) + (adding + marking if runs_backward else 0.0))

    def _has_trainable_earlier_section(self, gear: int) -> bool:
        return any(self._cost_model.updated_parameters(lower_gear, self._plan) for lower_gear in range(gear))

    def _weight_stash_time(self, index: int) -> float:
        """Return the seconds that a pipeline stage spends copying weights for the micro-batches in flight.

        Copies are needed only before the last stage, for weights that are updated several times per step.
        """
        if not self._stash or index == len(self._plan.stages) - 1:
            return 0.0
        seconds = 0.0
        for gear in self._plan.stages[index]:
            own = self._cost_model.updated_parameters(gear, self._plan)
            if self._plan.speeds[gear] > 1:
                numel = 2 * sum(p.numel for p in own)
                seconds += self._cost_model.memory_time(self._plan.workers[gear][0], numel, len(own))
        return seconds

    def _grad_accumulation_time(self, gear: int, microbatch: int) -> float:
        """Return the seconds to add a micro-batch's gradient to those accumulated since the last update."""
        due = self._plan.update_points(gear, len(self.sizes))
        if not due or microbatch == 0 or microbatch in due:
            return 0.0
        own = self._cost_model.updated_parameters(gear, self._plan)
        return self._cost_model.memory_time(self._plan.workers[gear][0], 3 * sum(p.numel for p in own), len(own))

    def stage_ranks(self, index: int) -> range:
        return self._plan.workers[self._plan.stages[index][0]]

    def activation_bytes_per_sample(self, index: int) -> int:
        """Return the activation bytes per sample that a stage sends on; 0 for the last stage."""
        if not 0 <= index < len(self._plan.stages) - 1:
            return 0
        block = self._cost_model._workload.blocks[self._plan.blocks[self._plan.stages[index][-1]][-1]]
        return block.numel * block.element_size

    def receives_gradients(self, index: int) -> bool:
        """Return whether a stage receives gradients from the next one."""
        return self._has_trainable_earlier_section(self._plan.stages[index][-1] + 1)

    def updates_per_step(self, gear: int) -> int:
        """Return a model section's optimizer updates per step, including those on replayed activations."""
        last = gear == len(self._plan.blocks) - 1
        trained = bool(self._cost_model.updated_parameters(gear, self._plan))
        return trained * len(self._plan.update_points(gear, len(self.sizes))) * (1 + self._plan.replay * last)

    def stage_times(self, microbatch: int) -> list[_MicrobatchTimes]:
        """Return every pipeline stage's forward and backward seconds for one micro-batch."""
        return [times[microbatch] for times in self._times]

    def inter_stage_transfer_time(self, index: int) -> tuple[float, float]:
        """Return the transmission time and latency of the first micro-batch from a stage to the next."""
        return self._cost_model.boundary_transfer_time(
            self._plan,
            self.stage_ranks(index),
            self.stage_ranks(index + 1),
            self.sizes[0],
            self.activation_bytes_per_sample(index),
        )

    def _activation_replay_time(self) -> float:
        """Return the seconds per step that the last model section spends retraining on stored activations."""
        gear, times = len(self._plan.blocks) - 1, 0.0
        for microbatch, count in enumerate(self.sizes):
            once = self._cost_model.microbatch_times(gear, self._plan, count, needs_input_grad=False)
            times += once.forward + once.backward + self._grad_accumulation_time(gear, microbatch)
        due = len(self._plan.update_points(gear, len(self.sizes)))
        return self._plan.replay * (times + due * self._cost_model.update_time(gear, self._plan))

    def busy_time(self, index: int, *, replay: bool = True) -> float:
        """Return the seconds per step that a stage spends computing or all-reducing."""
        gears = self._plan.stages[index]
        own = sum(t.forward + t.backward for t in self._times[index])
        own += sum(
            len(self._plan.update_points(gear, len(self.sizes))) * self._cost_model.update_time(gear, self._plan)
            for gear in gears
        )
        return own + (self._activation_replay_time() if replay and index == len(self._plan.stages) - 1 else 0.0)

    def _schedule(self, index: int) -> list[tuple[str, int]]:
        """Return a stage's actions in one step, as ("up" for forward or "down" for backward, micro-batch)."""
        count, plan = len(self.sizes), self._plan
        if index == len(plan.stages) - 1:
            ends = set(range(count))
        elif self._stash:
            ends = set()
        else:
            ends = {end for gear in range(plan.stages[index][-1] + 1) for end in plan.update_points(gear, count)}
        program = []
        for begin, end in pairwise(sorted({0, *ends, count})):
            program += [("up", microbatch) for microbatch in range(begin, end)]
            program += [("down", microbatch) for microbatch in range(begin, end)]
        return program

    def steady_state_step_time(self, *, include_network: bool) -> float:
        """Return the steady-state step time in seconds."""
        num_stages = len(self._plan.stages)
        clock, ends = [0.0] * num_stages, [0.0]
        link_free_times = {(direction, boundary): 0.0 for direction in ("up", "down") for boundary in range(num_stages)}
        for _ in range(_STEPS_TO_STEADY_STATE):
            self._advance_step(clock, link_free_times, include_network=include_network)
            ends.append(max(clock))
        return ends[-1] - ends[-2]

    def _advance_step(
        self, clock: list[float], link_free_times: dict[tuple[str, int], float], *, include_network: bool
    ) -> None:
        """Simulate one training step, updating in place the times at which each stage and link becomes free."""
        last = len(clock) - 1
        programs = [self._schedule(index) for index in range(last + 1)]
        arrival_times: dict[tuple[str, int, int], float] = {
            ("up", 0, microbatch): 0.0 for microbatch in range(len(self.sizes))
        }
        arrival_times |= {
            ("down", index, microbatch): 0.0
            for index in range(last + 1)
            for microbatch in range(len(self.sizes))
            if index == last or not self.receives_gradients(index)
        }
        while any(programs):
            for index, program in enumerate(programs):
                while program and (program[0][0], index, program[0][1]) in arrival_times:
                    direction, microbatch = program.pop(0)
                    clock[index] = max(clock[index], arrival_times[direction, index, microbatch]) + self._compute_time(
                        index, direction, microbatch
                    )
                    self._send_to_adjacent_stage(
                        clock[index],
                        index,
                        direction,
                        microbatch,
                        arrival_times,
                        link_free_times,
                        include_network=include_network,
                    )
                    clock[index] += self._update_time_after_microbatch(index, direction, microbatch)
        clock[last] += self._activation_replay_time()

    def _compute_time(self, index: int, direction: str, microbatch: int) -> float:
        times = self._times[index][microbatch]
        return times.forward if direction == "up" else times.backward

    def _update_time_after_microbatch(self, index: int, direction: str, microbatch: int) -> float:
        if direction == "up":
            return 0.0
        count = len(self.sizes)
        due = [gear for gear in self._plan.stages[index] if microbatch + 1 in self._plan.update_points(gear, count)]
        return sum(self._cost_model.update_time(gear, self._plan) for gear in due)

    def _send_to_adjacent_stage(
        self,
        now: float,
        index: int,
        direction: str,
        microbatch: int,
        arrival_times: dict[tuple[str, int, int], float],
        link_free_times: dict[tuple[str, int], float],
        *,
        include_network: bool,
    ) -> None:
        """Record when a computed activation or gradient arrives at the adjacent stage."""
        target = index + 1 if direction == "up" else index - 1
        if not 0 <= target < len(self._plan.stages) or (direction == "down" and not self.receives_gradients(target)):
            return
        boundary = min(index, target)
        transfer_seconds, latency = self.inter_stage_transfer_time(boundary) if include_network else (0.0, 0.0)
        begin = max(now, link_free_times[direction, boundary])
        link_free_times[direction, boundary] = begin + transfer_seconds
        arrival_times[direction, target, microbatch] = begin + transfer_seconds + latency
