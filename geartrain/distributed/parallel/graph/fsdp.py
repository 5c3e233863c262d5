"""What a step of `fsdp` takes: an event loop over the units of a model, and the memory of its fullest moment.

one stream computes, one carries gathers and sums one after another, one the sums over copies

forward     a unit waits for its gather; then the next ones begin, and it computes
backward    likewise; when a unit is done its sum begins, once the one before it has ended

At every moment memory holds parts of all parameters, the units that are whole or on their way, and activations; in
backward also parts of the gradients so far, those of the unit that is computing, and the flat ones that are summed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, count

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.common.units import format_size, format_time
from geartrain.distributed import cost_terms
from geartrain.distributed.parallel.graph.tensor import group_sum, splits_note
from geartrain.distributed.parallel.layout import FSDPLayout
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm.transfer_times import concurrent_collectives_cost
from geartrain.perf.compute.compute import ComputeModel, OpCost
from geartrain.perf.compute.offload import host_copy_cost, host_share, host_update_cost
from geartrain.perf.graph.fsdp_units import all_shards_nonempty, group_into_units, padded_shard_numel
from geartrain.perf.memory import peak_bytes_at, total_bytes
from geartrain.perf.step_cost import Cost, Traffic, sum_traffic
from geartrain.perf.workload.spec import UNUSED, Block, ParameterSpec, Workload
from geartrain.perf.workload.tp_sharding import shard_workload, tp_all_reduce_sizes

_SIZES = {"bf16": 2, "fp16": 2}

ROOT = -1
"""What belongs to no unit."""


@dataclass(frozen=True, eq=False)
class Units:
    """What of a workload is gathered together."""

    workload: Workload

    @cached_property
    def parts(self) -> list[Block]:
        """Each unit as one part."""
        shapes = {parameter.name: parameter.shape for parameter in self.workload.parameters}
        return [Block(modules=modules, shape=()) for modules in group_into_units(self.workload.blocks, shapes)]

    @cached_property
    def homes(self) -> list[int]:
        """The unit of each layer that computes; what lies between modules goes with what comes before."""
        found, here = [], ROOT
        for layer in self.workload.layers:
            here = self._home(layer.name.partition("#")[0], here)
            found.append(here)
        return found

    @cached_property
    def parameters(self) -> dict[int, list[ParameterSpec]]:
        """Of each unit and of the rest."""
        found: dict[int, list[ParameterSpec]] = {at: [] for at in range(ROOT, len(self.parts))}
        for parameter in self.workload.parameters:
            found[self._home(parameter.name, ROOT)].append(parameter)
        return found

    def _home(self, name: str, otherwise: int) -> int:
        return next((at for at, part in enumerate(self.parts) if part.contains(name)), otherwise)

    @cached_property
    def unused(self) -> frozenset[str]:
        """Parameters that get no gradient."""
        layers = (layer for layer in self.workload.layers if layer.name == UNUSED)
        return frozenset(parameter.name for layer in layers for parameter in layer.parameters)

    @cached_property
    def saved(self) -> list[float]:
        """Bytes per sample that the layers before each one keep for backward, and those of all."""
        return list(accumulate((layer.activation for layer in self.workload.layers), initial=0.0))


_UNITS: LRUCache[Units] = LRUCache(64)


@dataclass(frozen=True, eq=False)
class Shards:
    """A workload whose parameters are shared out on a placement; `sharding` as in
    `geartrain.distributed.parallel.layout`.

    Attributes:
        workload: with a worker's part of each linear map.
    """

    workload: Workload
    place: Placement
    model: ComputeModel
    sharding: FSDPLayout

    @cached_property
    def units(self) -> Units:
        return _UNITS.get_or_compute(IdentityKey(self.workload), lambda: Units(self.workload))

    def part_numel(self, at: int, *, summed: bool = False) -> int:
        """Elements of a unit that each worker has room for; with `summed` of those that get a gradient."""
        return self._part_numels[at][summed]

    @cached_property
    def _part_numels(self) -> dict[int, tuple[int, int]]:
        found = {}
        for at, parameters in self.units.parameters.items():
            rows = [
                (padded_shard_numel(one.shape, self.sharding.dp_shard), one.name in self.units.unused)
                for one in parameters
            ]
            found[at] = (sum(numel for numel, _ in rows), sum(numel for numel, unused in rows if not unused))
        return found

    @property
    def whole_size(self) -> int:
        """Bytes of a number of a unit that is whole: mixed precision gathers what it computes with."""
        return min(self.workload.element_size, _SIZES.get(self.workload.dtype, self.workload.element_size))

    def wire_size(self, own: int) -> int:
        """Bytes of a number of so many bytes when it travels."""
        return own if self.sharding.comm_dtype is None else self.sharding.comm_dtype.itemsize

    @cached_property
    def rows(self) -> list[range]:
        """The workers that share the same parameters, for each copy of them."""
        tensor, workers = self.sharding.tp, self.place.num_workers
        width = self.sharding.dp_shard * tensor
        return [range(begin + at, begin + width, tensor) for begin in range(0, workers, width) for at in range(tensor)]

    @cached_property
    def columns(self) -> list[range]:
        """The workers that have the same part, for each part; none where there is one copy."""
        width, workers = self.sharding.dp_shard * self.sharding.tp, self.place.num_workers
        return [range(first, workers, width) for first in range(width)] if workers > width else []

    def collective(self, kind: str, numel: int) -> tuple[float, Sequence[Traffic]]:
        """Of a flat tensor of so many elements, in all rows at once; for "all_reduce" in all columns."""
        size = self.wire_size(self.whole_size if kind == "all_gather" else self.workload.element_size)
        groups = self.columns if kind == "all_reduce" else self.rows
        if not groups or not numel:
            return 0.0, (Traffic(),) * self.place.num_ranks
        return concurrent_collectives_cost(self.place, kind, [numel * size] * len(groups), groups, size)

    def on_host(self, work: OpCost) -> list[float]:
        """Seconds of work that hosts do, for each kind of worker."""
        return [host_share(self.place, rank).seconds(work) or 0.0 for rank in self.place.distinct_ranks]

    def moving(self, *nbytes: int) -> float:
        """Seconds of the kernels that move so many bytes each."""
        works = (OpCost("copy", 0.0, size, self.workload.dtype) for size in nbytes if size)
        return sum(cost_terms.slowest_op_time(work, self.place, self.model) for work in works)


@dataclass
class _Walk:
    """One worker's way through a step; moments in seconds, memory in bytes.

    Attributes:
        samples: of each group of workers that share linear maps.
        now: of the stream that computes.
        wire, copies: when what was begun among sharers, and among copies, has ended.
        last_sum: when the last sum among sharers ends.
        work: seconds in which something was computed or moved.
        ends: unit -> when its gather ends.
        whole: units that are whole.
        activations: held now.
        gradients, made, flat: held of this worker's parts, of the unit that is computing, and for the last sum.
        returned: bytes that go to the host when the last sum has ended.
        on_host: seconds of copies between device and host.
        fullest: by kind, when memory held most.
    """

    shards: Shards
    samples: Sequence[int]
    now: float = 0.0
    wire: float = 0.0
    copies: float = 0.0
    last_sum: float = 0.0
    work: float = 0.0
    carried: float = 0.0
    ends: dict[int, float] = field(default_factory=dict)
    whole: set[int] = field(default_factory=set)
    sent: list[Sequence[Traffic]] = field(default_factory=list)
    activations: float = 0.0
    gradients: int = 0
    made: int = 0
    flat: int = 0
    returned: int = 0
    on_host: float = 0.0
    fullest: dict[str, int] = field(default_factory=dict)

    def compute(self, seconds: float) -> None:
        self.now += seconds
        self.work += seconds

    def copy(self, nbytes: int) -> None:
        """Copy between device and host, where parameters lie there."""
        if nbytes and self.shards.sharding.cpu_offload:
            seconds = max(self.shards.on_host(host_copy_cost(nbytes)))
            self.on_host += seconds
            self.compute(seconds)

    def end_last_sum(self) -> None:
        """Wait for it."""
        self.now = max(self.now, self.last_sum)
        self.copy(self.returned)
        self.returned = 0

    def sum_activations(self, numel: int) -> None:
        """Wait for a sum over the workers that share linear maps.

        Args:
            numel: elements per sample; 0: there is none.
        """
        if numel:
            shards = self.shards
            seconds, sent = group_sum(shards.place, shards.workload, shards.sharding.tp, numel, self.samples)
            self.now += seconds
            self.carried += seconds
            self.sent.append(sent)

    def hold(self, activations: float, more: int = 0) -> None:
        """Memory holds this, and what the walk knows of."""
        shards = self.shards
        numel = sum(map(shards.part_numel, (*self.whole, *self.ends)))
        blocks = shards.sharding.dp_shard * numel * shards.whole_size
        if shards.place.cluster.collectives.staging_copy:
            under_way = sum(map(shards.part_numel, self.ends))
            more += shards.sharding.dp_shard * under_way * shards.whole_size + self.flat
        now = {
            "gradients": self.gradients,
            "activations": round(activations),
            "whole blocks": blocks + self.made + self.flat + more,
        }
        self.fullest = max(self.fullest, now, key=total_bytes)

    def _begin(self, kind: str, numel: int) -> float:
        seconds, sent = self.shards.collective(kind, numel)
        self.sent.append(sent)
        self.carried += seconds
        self.wire = max(self.now, self.wire) + seconds
        return self.wire

    def gather(self, at: int) -> None:
        """Begin to make a unit whole, if it is not."""
        shards = self.shards
        numel = shards.part_numel(at)
        if at in self.whole or at in self.ends or not numel:
            return
        kept, size = shards.workload.element_size, shards.whole_size
        self.compute(shards.moving(numel * (kept + size) if kept != size else 0, 2 * numel * size))
        self.copy(numel * kept)
        self.ends[at] = self._begin("all_gather", shards.sharding.dp_shard * numel)

    def use(self, at: int, ahead: Sequence[int]) -> None:
        """Wait for a unit, then begin with others."""
        if at in self.whole:
            return
        shards = self.shards
        self.gather(at)
        whole, size = shards.sharding.dp_shard * shards.part_numel(at), shards.whole_size
        self.hold(self.activations, more=whole * size)
        self.now = max(self.now, self.ends.pop(at, 0.0))
        self.compute(shards.moving(2 * whole * size, self._cast(whole, size)))
        self.whole.add(at)
        for other in ahead:
            self.gather(other)

    def _cast(self, numel: int, size: int) -> int:
        """Bytes that are moved to change the type of what travels, of numbers of so many bytes."""
        travels = self.shards.wire_size(size)
        return 0 if travels == size else numel * (size + travels)

    def sum(self, at: int) -> None:
        """Begin to sum the gradients of a unit, which is given back."""
        shards = self.shards
        numel, size = shards.part_numel(at, summed=True), shards.workload.element_size
        self.whole.discard(at)
        if not numel:
            return
        flat = shards.sharding.dp_shard * numel
        self.flat = flat * size
        self.hold(self.activations)
        self.made = 0
        self.gradients += numel * size
        self.compute(shards.moving(2 * flat * size, self._cast(flat, size)))
        self.end_last_sum()
        self.last_sum = self._begin("reduce_scatter", flat)
        self.returned = numel * size
        if shards.columns:
            seconds, sent = shards.collective("all_reduce", numel)
            self.sent.append(sent)
            self.carried += seconds
            self.copies = max(self.copies, self.last_sum) + seconds


def fsdp_cost(workload: Workload, place: Placement, batch: int, model: ComputeModel, sharding: FSDPLayout) -> Cost:
    """The closed form of one step; arguments as of `Strategy.cost`."""
    forward, backward = tp_all_reduce_sizes(workload, sharding.tp)
    splits = splits_note(workload, sharding.tp) if sharding.tp > 1 else ""
    workload = shard_workload(workload, sharding.tp)
    shards = Shards(workload, place, model, sharding)
    groups = place.num_workers // sharding.tp
    own = sum(shards.part_numel(at) for at in shards.units.parameters)
    passes = cost_terms.split_microbatches(
        place, batch, sharding.num_microbatches, lambda rank, _: (rank // sharding.tp, groups)
    )
    walks = list[_Walk]()
    for times, samples in passes:
        each = [count for count in samples for _ in range(sharding.tp)]
        compute = cost_terms.slowest_worker_compute(workload, place, batch, model, buckets=False, batch_sizes=each)
        walk = _Walk(shards, samples, gradients=own * workload.element_size if sharding.num_microbatches > 1 else 0)
        _forward(walk, compute, forward)
        _backward(walk, compute, backward)
        walk.end_last_sum()
        walks += [walk] * times
    sent: list[Sequence[Traffic]] = [sum_traffic(walk.sent, place.num_ranks) for walk in walks]
    seconds = sum(max(walk.now, walk.wire, walk.copies) for walk in walks)
    adding = (sharding.num_microbatches - 1) * shards.moving(3 * own * workload.element_size)
    if not all_shards_nonempty([parameter.shape for parameter in workload.parameters], sharding.dp_shard):
        agreeing, flags = concurrent_collectives_cost(place, "all_reduce", [4] * len(shards.rows), shards.rows, 4)
        sent.append(flags)
        seconds += agreeing
    update = max(
        cost_terms.update_time(place, rank, own, len(workload.parameters), workload, model)
        for rank in place.distinct_ranks
    )
    note = _note(shards, splits)
    if sharding.cpu_offload:
        summed_own = sum(shards.part_numel(at, summed=True) for at in shards.units.parameters)
        update = max(shards.on_host(host_update_cost(summed_own * workload.element_size, workload.optimizer_state)))
    work = sum(walk.work for walk in walks)
    device, host = _memory(workload, own, max((walk.fullest for walk in walks), key=total_bytes), sharding.cpu_offload)
    if host:
        note += _on_host(total_bytes(host), sum(walk.on_host for walk in walks), update, place)
    return Cost(
        compute=work + adding + update,
        exposed_communication=seconds - work,
        hidden_communication=max(0.0, sum(walk.carried for walk in walks) - (seconds - work)),
        sent=sum_traffic(sent, place.num_ranks),
        memory=device,
        host=host,
        notes=(note,),
    )


def _note(shards: Shards, splits: str) -> str:
    tensor, rows = shards.sharding.tp, len(shards.rows)
    copies = f"{rows // tensor} copies of the model" if shards.columns else "one copy of the model"
    gathered = f"{len(shards.units.parts)} unit(s) are gathered in turn"
    maps = f"; {splits}" if splits else ""
    return f"{copies}, each shared by {shards.sharding.dp_shard * tensor} workers; {gathered}{maps}"


def _on_host(size: int, copies: float, update: float, place: Placement) -> str:
    """What it costs to keep parts there."""
    usual = "" if place.host(0) else "; the cluster file does not describe `host`, so usual rates are assumed"
    return (
        f"; {format_size(size)} of each worker's parameters, gradients and optimizer state lie in the memory of the "
        f"host: in each step, copies take {format_time(copies)} and the update there {format_time(update)}{usual}"
    )


def _forward(walk: _Walk, compute: cost_terms.StepCompute, sums: Mapping[int, int]) -> None:
    shards, samples = walk.shards, compute.samples
    ahead, count = shards.sharding.prefetch, len(shards.units.parts)
    walk.use(ROOT, range(min(ahead, count)))
    rows = zip(shards.units.homes, compute.forward_by_layer, shards.workload.layers, shards.units.saved, strict=False)
    for place, (at, seconds, layer, saved) in enumerate(rows):
        walk.activations = samples * saved
        if shards.sharding.reshard:
            walk.whole &= {ROOT, at, count - 1}
        walk.use(at, range(at + 1, min(at + 1 + ahead, count)))
        walk.compute(seconds)
        walk.sum_activations(sums.get(place, 0))
        walk.hold(peak_bytes_at(layer.forward_held, samples) or samples * saved)


def _backward(walk: _Walk, compute: cost_terms.StepCompute, sums: Mapping[int, int]) -> None:
    shards, samples = walk.shards, compute.samples
    here = len(shards.units.parts) - 1
    _go_back_to(walk, here)
    saved = shards.units.saved[1:]  # with its own
    for place, at, seconds, layer, kept in reversed(
        [*zip(count(), shards.units.homes, compute.backward, shards.workload.layers, saved, strict=False)]
    ):
        while here > max(at, 0):
            walk.sum(here)
            here -= 1
            _go_back_to(walk, here)
        walk.activations = samples * kept
        walk.compute(seconds)
        walk.sum_activations(sums.get(place, 0))
        walk.hold(peak_bytes_at(layer.backward_held, samples) or samples * kept)
        if layer.name != UNUSED:
            walk.made += shards.whole_size * sum(parameter.numel for parameter in layer.parameters)
    for left in (ROOT, *range(here + 1)):
        walk.sum(left)


def _go_back_to(walk: _Walk, at: int) -> None:
    """Backward comes to a unit."""
    ahead = list(range(at - 1, max(-1, at - 1 - walk.shards.sharding.prefetch), -1))
    if at >= 0:
        walk.use(at, ahead)
        for other in ahead:
            walk.gather(other)


def _memory(
    workload: Workload, own: int, fullest: dict[str, int], offload: bool
) -> tuple[dict[str, int], dict[str, int]]:
    """Bytes by kind on the device, at the fullest moment of forward, backward and update, and on the host.

    Args:
        own: elements of the worker's parts.
    """
    parts = own * workload.element_size
    kept = {"parameters": parts, "optimizer": round(parts * workload.optimizer_state)}
    update = 0 if workload.memory is None else round(workload.memory.update * own / workload.num_parameters)
    buffers = {} if workload.memory is None else {"buffers": workload.memory.buffers}
    if offload:
        return {**buffers, **fullest, "gradients": 0}, {**kept, "gradients": parts, "temporaries": update}
    if workload.memory is None:
        return {**kept, **fullest}, {}
    end = {"gradients": parts, "activations": 0, "temporaries": update}
    return {**kept, **buffers, **max(fullest, end, key=total_bytes)}, {}
