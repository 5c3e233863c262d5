"""Lower bounds on the time and the memory of a step, for a fraction of the cost of building and scheduling its graph.

Identical blocks do the same in all micro-batches but the first and the last. So the step graph's own builder and
parameter-sync models are run on one block of each kind and at most three micro-batches, and the parts are added up:

    time      the busiest stream of any stage, plus the time until the first micro-batch has reached that stage and
              until its last gradient has come back
    memory    the peak of the first and of the last stage, with the buffers that each block's own units hold

What depends on the order of operations is left out: stalls, shared links, and prefetched parameters.
`BlockBounds` is rougher and cheaper still. It has only the blocks' own passes, and does not split the model.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import groupby

from geartrain.core.layout import ParallelLayout
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.graph.block_passes import build_block_subgraph
from geartrain.simulator.graph.builder import StageGraphBuilder, last_gathered_unit
from geartrain.simulator.graph.cost import op_time_estimators_by_rank
from geartrain.simulator.graph.mesh_comm_cost import MeshCommCostModel, mesh_comm_cost_model
from geartrain.simulator.graph.nodes import MeshCollective, StageSend, Subgraph
from geartrain.simulator.graph.partitioned_model import FSDPUnitSpec, PartitionedModel, RankLocalModelBlock
from geartrain.simulator.graph.pipeline_comm_cost import has_heterogeneous_replicas
from geartrain.simulator.graph.scheduler import OpTimeEstimator, StreamWork, blocking_seconds, stream_work
from geartrain.simulator.step_cost import Cost
from geartrain.strategies.model_parallel.layout.pipeline_schedules import ActionKind

_EXTRAPOLATION_ERROR = 0.002
"""The prediction of a long pipeline is extrapolated from short ones, and may fall short of its work by this much."""

_Pass = tuple[ActionKind, int]
"""A pass of the first, a middle or the last micro-batch, which are numbered from 0 as far as they exist."""


_Runs = list[tuple[int, int]]
"""A model chunk as runs of identical blocks: the index of each run's part, and its length."""


class _Part:
    """The graphs of the passes of one of several identical blocks, or those of the root FSDP unit."""

    def __init__(self) -> None:
        self.graphs: dict[_Pass, Subgraph] = {}

    @cached_property
    def collectives(self) -> list[MeshCollective]:
        calls: dict[MeshCollective | StageSend, int] = {}
        for graph in self.graphs.values():
            calls.update(graph.comm_call_counts)
        return [call for call in calls if isinstance(call, MeshCollective)]


class _StageOutline(StageGraphBuilder):
    """Builds the start and the end of a stage's step, and the passes of single blocks."""

    def __init__(self, model: PartitionedModel, stage: int, staging_copy: bool) -> None:
        super().__init__(model, stage, local_batch=1, staging_copy=staging_copy, num_microbatches=1)
        self._sync.begin_step()
        self.start = self._take_nodes()
        self._resident = dict(self._out.live_buffers)
        # This also starts all gradient buckets, so that they are not counted with the block that happens to fill them.
        self._sync.end_step()
        self.end = self._take_nodes()
        self._kept_unit = last_gathered_unit(model.chunks[0]) if self._layout.pp == 1 else None

    def _take_nodes(self) -> Subgraph:
        graph = Subgraph(tuple(self._out.nodes))
        self._out.nodes = []
        return graph

    def distinct_blocks(self) -> tuple[list[RankLocalModelBlock | None], list[_Runs]]:
        """Return one block of each kind, and all chunks of the model as runs of these. None is the root unit."""
        kept = {*self._sync.kept_for_backward, self._kept_unit}
        blocks: list[RankLocalModelBlock | None] = [None]
        indices: dict[Hashable, int] = {}
        chunks: list[_Runs] = []
        for chunk in self._model.chunks:
            sequence = [] if chunks else [0]
            for block in chunk.blocks:
                key = (block.copy_of or block, *[unit in kept for unit in block.units])
                if key not in indices:
                    indices[key] = len(blocks)
                    blocks.append(block)
                sequence += [indices[key]] * block.copies
            chunks.append([(index, len(list(run))) for index, run in groupby(sequence)])
        return blocks, chunks

    def build_parts(self, blocks: Sequence[RankLocalModelBlock | None], samples: float, count: int) -> list[_Part]:
        """Return the passes of `blocks` in a step of `count` micro-batches."""
        self._out.live_buffers = dict(self._resident)
        parts = [_Part() for _ in blocks]
        pairs = list(zip(blocks, parts, strict=True))
        for microbatch in range(count):
            for block, part in pairs:
                self._add_forward(block, samples)
                part.graphs["F", microbatch] = self._finish_part()
            for kind in _pass_kinds(self._layout)[1:]:
                for block, part in reversed(pairs):
                    self._add_backward(block, samples, kind, last=microbatch == count - 1)
                    part.graphs[kind, microbatch] = self._finish_part()
        return parts

    def _add_forward(self, block: RankLocalModelBlock | None, samples: float) -> None:
        if block is None:
            root = self._model.chunks[0].root_unit
            if root.numel:
                self._sync.unshard(root, ())
            return
        for unit in block.units:
            self._sync.unshard(unit, ())
        self._out.nodes.append(build_block_subgraph(block.sharding, samples, "F"))
        for unit in block.units:
            if unit is not self._kept_unit:
                self._sync.after_forward(unit)

    def _add_backward(self, block: RankLocalModelBlock | None, samples: float, kind: ActionKind, last: bool) -> None:
        root = self._model.chunks[0].root_unit
        if block is None:
            self._finish_backward(root, kind, last)
            return
        self._sync.begin_backward()
        for unit in block.units:
            self._sync.unshard(unit, ())
        self._sync.add_block_backward(block, root, samples, kind, last)
        self._finish_block_backward(block, root, kind, last)

    def _finish_part(self) -> Subgraph:
        """Return the nodes since the last part. Buffers that blocks share are freed, or each would add its own."""
        shared = []
        for name, buffer in self._out.live_buffers.items():
            belongs_to_unit = isinstance(name, tuple) and isinstance(name[1], FSDPUnitSpec)
            if buffer.nbytes and not belongs_to_unit and name not in self._resident:
                shared.append(name)
        self._out.free(*shared)
        return self._take_nodes()


def _memory_change(parts: Sequence[_Part], runs: _Runs, key: _Pass) -> tuple[int, int]:
    """Return the bytes that a pass over a chunk has added at its peak and at its end."""
    peak = 0
    live = 0
    for index, count in runs if key[0] == "F" else reversed(runs):
        highest, end = parts[index].graphs[key].total_bytes
        peak = max(peak, live + highest + max(0, (count - 1) * end))
        live += count * end
    return peak, live


@dataclass
class _Work:
    """A sum of `StreamWork`."""

    kernels: float = 0.0
    blocking: float = 0.0
    communication: float = 0.0
    by_stream: defaultdict[Hashable, float] = field(default_factory=lambda: defaultdict(float))

    def add(self, work: StreamWork | _Work, times: int = 1) -> None:
        self.kernels += times * work.kernels
        self.blocking += times * work.blocking
        self.communication += times * work.communication
        for stream, seconds in work.by_stream.items():
            self.by_stream[stream] += times * seconds

    @property
    def seconds(self) -> float:
        """The least time for all of the work."""
        return max(self.blocking, *self.by_stream.values(), 0.0)

    @property
    def seconds_if_host_is_ahead(self) -> float:
        return max(self.blocking, *(seconds for stream, seconds in self.by_stream.items() if stream != "host"), 0.0)


@dataclass
class _PartWork:
    """The work of some blocks in a whole step, and in single passes. A backward that is split in two has none."""

    step: _Work = field(default_factory=_Work)
    first_forward: _Work = field(default_factory=_Work)
    later_forward: _Work = field(default_factory=_Work)
    later_backward: _Work = field(default_factory=_Work)

    def add(self, other: _PartWork, times: int) -> None:
        self.first_forward.add(other.first_forward, times)
        self.later_forward.add(other.later_forward, times)
        self.later_backward.add(other.later_backward, times)


class BlockBounds:
    """Lower bounds that hold however the training state is sharded, and wherever a pipeline is split."""

    def __init__(self, model: PartitionedModel) -> None:
        self._layout = model.layout
        self._copies = Counter(model.block_shardings)

    def peak_bytes(self, samples: int) -> int:
        """Return the least bytes of activations of a micro-batch of `samples` on the stage that has the most."""
        saved = 0
        highest = 0
        for split, copies in self._copies.items():
            peak, end = build_block_subgraph(split, samples, "F").total_bytes
            saved += copies * end
            highest = max(highest, peak)
        return max(highest, saved // self._layout.pp)

    def seconds(self, samples: int, count: int, placement: Placement, compute_model: ComputeModel) -> float:
        """Return the least time of a step of `count` micro-batches. All workers must have equally fast devices."""
        layout = self._layout
        timer = op_time_estimators_by_rank(placement, compute_model)[0]
        network = _network(layout, placement)
        kinds = _pass_kinds(layout)
        microbatch = 0.0
        for split, copies in self._copies.items():
            for kind in kinds:
                graph = build_block_subgraph(split, samples, kind)
                stages = {_comm_times(graph.comm_call_counts, stage, network): stage for stage in range(layout.pp)}
                microbatch += copies * min(blocking_seconds(graph, stage, timer, network) for stage in stages.values())
        if layout.pp > 1 and layout.schedule == "1f1b":
            # A stage needs the time of one micro-batch on all earlier stages, and that of all on its own. The best
            # split makes that equal for all stages, so each has 1 - 1 / count times the work of the one before.
            return microbatch / (1 - (1 - 1 / count) ** layout.pp) * (1 - _EXTRAPOLATION_ERROR)
        return microbatch * count / layout.pp * (1 - _EXTRAPOLATION_ERROR)


def _comm_times(calls: Iterable[MeshCollective | StageSend], stage: int, network: MeshCommCostModel | None) -> Hashable:
    """Return a key that is equal for the stages on which `calls` take equally long."""
    return network and tuple([network.time(call, stage) for call in calls])


def _pass_kinds(layout: ParallelLayout) -> tuple[ActionKind, ...]:
    return ("F", "I", "W") if layout.pp > 1 and layout.schedule == "zero_bubble" else ("F", "B")


def _network(layout: ParallelLayout, placement: Placement) -> MeshCommCostModel | None:
    """Return the times of collectives, or None if the replicas of a pipeline are each timed on their own links."""
    return None if has_heterogeneous_replicas(layout, placement) else mesh_comm_cost_model(layout, placement)


class StepBounds:
    """Lower bounds on what `layout_cost` predicts for a model whose blocks share one plan, with any micro-batches.

    The methods take the `samples` of each micro-batch, their `count` in a step, and the pipeline's `rounds`.

    Args:
        staging_copy: See `build_step_graph`.

    Attributes:
        state_bytes: The least peak of the worker that needs the most, whatever the micro-batches are.
    """

    def __init__(self, model: PartitionedModel, staging_copy: bool) -> None:
        self._model = model.folded
        self._layout = model.layout
        self._stages: dict[int, _StageOutline] = {}
        self.state_bytes = 0
        for stage in sorted({0, self._layout.pp - 1}):
            outline = _StageOutline(self._model, stage, staging_copy)
            self._stages[stage] = outline
            self.state_bytes = max(self.state_bytes, Subgraph((outline.start, outline.end)).total_bytes[0])
        self._blocks, self._chunks = self._stages[0].distinct_blocks()
        self._parts_by_size: dict[tuple[int, int], list[_Part]] = {}

    def _parts(self, samples: int, count: int) -> list[_Part]:
        key = (samples, min(count, 3))
        if key not in self._parts_by_size:
            self._parts_by_size[key] = self._stages[0].build_parts(self._blocks, *key)
        return self._parts_by_size[key]

    def peak_bytes(self, samples: int, count: int, rounds: int) -> int:
        """Return the least bytes of tensors at the peak of the worker that needs the most."""
        parts = self._parts(samples, count)
        per_round = count // rounds
        num_walked = min(per_round, 3 * self._layout.pp)  # by then a pipeline is full
        peak = self.state_bytes
        for stage, outline in self._stages.items():
            builder = StageGraphBuilder(self._model, stage, samples * per_round, False, per_round)
            live = outline.start.total_bytes[1] + sum(buffer.nbytes for buffer in builder.step_buffers())
            changes: dict[tuple[ActionKind, int, int], tuple[int, int]] = {}
            for kind, chunk, microbatch in builder.round_of_actions(num_walked):
                position = 1 if microbatch else 0
                if microbatch == num_walked - 1 and rounds == 1:
                    position = min(count, 3) - 1
                key = (kind, chunk, position)
                if key not in changes:
                    changes[key] = _memory_change(parts, self._chunks[chunk], (kind, position))
                highest, end = changes[key]
                peak = max(peak, live + highest)
                live += end
        return peak

    def time(self, samples: int, count: int, rounds: int, placement: Placement, compute_model: ComputeModel) -> Cost:
        """Return a cost whose step time is a lower bound, also with any share of its hidden communication added.

        All workers must have equally fast devices.
        """
        layout = self._layout
        timer = op_time_estimators_by_rank(placement, compute_model)[0]
        network = _network(layout, placement)
        ends = {}
        for stage, outline in self._stages.items():
            ends[stage] = stream_work([outline.start, outline.end], stage, timer, network)
        first_end = _Work()
        first_end.add(ends[0][1])

        kernels = 0.0
        busiest_stage = 0.0
        seconds = 0.0
        communication = 0.0
        fill_and_drain = _Work()
        work_by_stage = self._work_by_stage(self._parts(samples, count), count, timer, network)
        for stage, (passes, first_chunk) in enumerate(work_by_stage):
            whole = _Work()
            for work in (passes, *ends.get(stage, ())):
                whole.add(work)
            kernels = max(kernels, whole.kernels)
            busiest_stage = max(busiest_stage, whole.kernels)
            seconds = max(seconds, whole.seconds)
            communication = max(communication, whole.communication)
            if layout.pp == 1:
                break
            # A stage ends its step once the first has run its last backward, unless that is split in two.
            if layout.schedule != "zero_bubble":
                end = first_end
            else:
                end = _Work()
                if stage in ends:
                    end.add(ends[stage][1])
            kernels = max(kernels, fill_and_drain.kernels + passes.kernels + end.kernels)
            seconds = max(seconds, fill_and_drain.blocking + passes.blocking + end.seconds_if_host_is_ahead)
            fill_and_drain.kernels += first_chunk.first_forward.kernels
            # The first forward also waits for all of its all-gathers.
            fill_and_drain.blocking += first_chunk.first_forward.seconds_if_host_is_ahead
            if layout.schedule != "zero_bubble":  # each round fills and drains the pipeline again
                fill_and_drain.add(first_chunk.later_forward, rounds - 1)
                fill_and_drain.add(first_chunk.later_backward, rounds)
        exposed = max(0.0, seconds - kernels)
        hidden = max(0.0, communication - exposed)
        cost = Cost(compute=kernels, exposed_communication=exposed, hidden_communication=hidden, kernels=busiest_stage)
        return cost.scale_times(1 - _EXTRAPOLATION_ERROR)

    def _work_by_stage(
        self, parts: Sequence[_Part], count: int, timer: OpTimeEstimator, network: MeshCommCostModel | None
    ) -> Iterator[tuple[_Work, _PartWork]]:
        """Yield the work of each stage's passes, and that of its first chunk alone."""
        known: dict[Hashable, _PartWork] = {}
        for stage in range(self._layout.pp):
            copies = Counter[int]()
            for runs in self._chunks[stage :: self._layout.pp]:
                for index, length in runs:
                    copies[index] += length
            passes = _Work()
            work_by_index = {}
            for index, length in copies.items():
                key = (index, _comm_times(parts[index].collectives, stage, network))
                if key not in known:
                    known[key] = _part_work(parts[index], count, stage, timer, network)
                work_by_index[index] = known[key]
                passes.add(known[key].step, length)
            first_chunk = _PartWork()
            for index, length in self._chunks[stage]:
                first_chunk.add(work_by_index[index], length)
            yield passes, first_chunk


def _part_work(
    part: _Part, count: int, stage: int, timer: OpTimeEstimator, network: MeshCommCostModel | None
) -> _PartWork:
    works = stream_work(list(part.graphs.values()), stage, timer, network)
    total = _PartWork()
    for (kind, microbatch), work in zip(part.graphs, works, strict=True):
        is_middle = microbatch == 1 and count > 2
        total.step.add(work, count - 2 if is_middle else 1)
        if microbatch == 0 and kind == "F":
            total.first_forward.add(work)
        if microbatch == min(count, 3) - 1 and kind == "F":
            total.later_forward.add(work)
        if microbatch == min(count, 3) - 1 and kind == "B":
            total.later_backward.add(work)
    return total


step_bounds = lru_cache(maxsize=256)(StepBounds)
"""`StepBounds`, shared by the types of devices."""
