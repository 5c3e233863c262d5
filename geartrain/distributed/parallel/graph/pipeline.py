"""What a step of `pipeline` takes: its actions in order, each when its stage is free and what it needs has arrived.

    end(a) = max(end of the stage's action before, when a's message has come) + seconds of a

A message travels when its sender has computed it and its receiver has come to receive it.

Messages of different stages on one link at a time are not in it. Where neighbours share the linear maps of a stage,
their sums of activations are part of an action.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

from geartrain.distributed import cost_terms
from geartrain.distributed.parallel.graph.tensor import group_sum, splits_note
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm.transfer_times import concurrent_collectives_cost, native_collective_cost, transfer_time
from geartrain.perf.compute.compute import ComputeModel, OpCost, step_times
from geartrain.perf.graph.fsdp_units import padded_shard_numel
from geartrain.perf.graph.schedule_actions import (
    PipelineAction,
    PipelineLayout,
    actions_by_stage,
    grad_accumulation_cost,
    prefetches_receives,
    remote_dependencies,
)
from geartrain.perf.memory import peak_bytes_at, total_bytes
from geartrain.perf.step_cost import Cost, Traffic, sum_traffic
from geartrain.perf.workload.spec import ParameterSpec, Workload
from geartrain.perf.workload.stages import (
    WorkloadChunk,
    split_into_chunks,
    tied_parameters_by_stages,
    unique_parameters,
)
from geartrain.perf.workload.tp_sharding import shard_workload, tp_all_reduce_sizes, with_block_local_tp_pairs


@dataclass(frozen=True, eq=False)
class Pipelines:
    """A workload cut into stages, on copies of one pipeline; `staging` as in
    `geartrain.perf.graph.schedule_actions`.

    Attributes:
        whole: the workload as one worker alone has it.
    """

    whole: Workload
    place: Placement
    batch: int
    model: ComputeModel
    staging: PipelineLayout

    @cached_property
    def workload(self) -> Workload:
        """With a worker's part of each linear map."""
        return shard_workload(with_block_local_tp_pairs(self.whole), self.staging.tp)

    @property
    def width(self) -> int:
        """Workers of a stage."""
        return self.place.num_workers // self.staging.pp

    @property
    def copies(self) -> int:
        return self.width // self.staging.tp

    @cached_property
    def pieces(self) -> list[WorkloadChunk]:
        return split_into_chunks(self.workload, self.staging.blocks_per_chunk)

    @cached_property
    def order(self) -> list[list[PipelineAction]]:
        staging = self.staging
        return actions_by_stage(staging.schedule, staging.pp, len(staging.blocks_per_chunk), staging.num_microbatches)

    @cached_property
    def shares(self) -> list[int]:
        """Samples of each copy."""
        tensor = self.staging.tp
        return cost_terms.local_batch_sizes(
            self.place, self.batch, lambda rank, _: (rank // tensor % self.copies, self.copies)
        )

    @cached_property
    def samples(self) -> int:
        """Of the largest micro-batch."""
        return max(self.shares) // self.staging.num_microbatches

    def ranks(self, stage: int) -> range:
        """The workers of a stage."""
        return range(stage * self.width, (stage + 1) * self.width)

    def of_stage(self, stage: int) -> list[WorkloadChunk]:
        """Its pieces."""
        return self.pieces[stage :: self.staging.pp]

    @property
    def sharded(self) -> bool:
        """Whether copies of a stage share its states."""
        return self.staging.fsdp and self.copies > 1

    def kept(self, parameters: Iterable[ParameterSpec]) -> int:
        """Elements that a worker keeps of them."""
        return sum(padded_shard_numel(one.shape, self.copies) if self.sharded else one.numel for one in parameters)

    @cached_property
    def _computing(self) -> list[tuple[float, float, float]]:
        """Forward, backward and adding up of each piece, on its slowest worker."""
        found = []
        for at, piece in enumerate(self.pieces):
            each = []
            for rank in self._unlike(at % self.staging.pp):
                samples = self.shares[rank // self.staging.tp % self.copies] // self.staging.num_microbatches
                times = step_times(self.workload, self.place.device(rank), samples, self.model)
                more = grad_accumulation_cost(
                    self.workload.dtype, piece.numel, len(piece.parameters), self.workload.element_size
                )
                seconds = self.model.seconds(more, self.place.device(rank)) if piece.numel else 0.0
                both = (sum(way[place] for place in piece.layers) for way in (times.forward, times.backward))
                each.append(tuple(part / self.place.speed(rank) for part in (*both, seconds)))
            found.append(max(each, key=sum))
        return found  # type: ignore[return-value]

    def _unlike(self, stage: int) -> list[int]:
        """Those workers of a stage that differ in device or speed."""
        first = {(id(self.place.device(rank)), self.place.speed(rank)): rank for rank in reversed(self.ranks(stage))}
        return list(first.values())

    def seconds(self, action: PipelineAction) -> float:
        """What an action takes."""
        forward, backward, more = self._computing[action.chunk]
        if action.kind == "F":
            return forward
        work = backward if action.kind == "B" else backward / 2
        return work + (more if action.kind != "I" and action.microbatch else 0.0)

    @cached_property
    def _group_sums(self) -> list[tuple[float, float, list[Sequence[Traffic]]]]:
        """Of each piece, the sums inside groups that share linear maps, for a micro-batch: seconds in forward and in
        backward, and what all ranks send.
        """
        staging, found = self.staging, []
        samples = [count // staging.num_microbatches for count in self.shares]
        ways = tp_all_reduce_sizes(with_block_local_tp_pairs(self.whole), staging.tp)
        for at, piece in enumerate(self.pieces):
            first = self.ranks(at % staging.pp)[0]
            seconds, sent = [0.0, 0.0], list[Sequence[Traffic]]()
            for way, numels in enumerate(ways):
                for numel in (numels[layer] for layer in piece.layers if layer in numels):
                    taken, traffic = group_sum(self.place, self.whole, staging.tp, numel, samples, first)
                    seconds[way] += taken
                    sent.append(traffic)
            found.append((seconds[0], seconds[1], sent))
        return found

    def group_traffic(self) -> list[Sequence[Traffic]]:
        """What all ranks send in these sums."""
        return [one for _, _, sent in self._group_sums for one in sent] * self.staging.num_microbatches

    def summing(self, action: PipelineAction) -> float:
        """What an action waits for sums inside groups."""
        forward, backward, _ = self._group_sums[action.chunk]
        return forward if action.kind == "F" else backward if action.kind != "W" else 0.0

    @cached_property
    def _crossing(self) -> dict[tuple[int, int], float]:
        """Seconds of a message from one piece to a neighbour, from all copies at once."""
        found = {}
        for at, piece in enumerate(self.pieces[:-1]):
            for ends in ((at, at + 1), (at + 1, at)):
                pairs = zip(*(self.ranks(end % self.staging.pp) for end in ends), strict=True)
                flows = [(source, target, self.samples * piece.output_bytes) for source, target in pairs]
                found[ends] = transfer_time(self.place, [flow for flow in flows if flow[0] != flow[1]])
        return found

    def ends(self, *, talking: bool) -> list[float]:
        """When each stage has computed all; without `talking`, if messages and sums took no time."""
        done, free, places = dict[PipelineAction, float](), [0.0] * len(self.order), [0] * len(self.order)
        halved, left = self.staging.schedule == "zero_bubble", sum(map(len, self.order))
        posted, ahead = [0.0] * len(self.order), prefetches_receives(self.staging.schedule)
        while left:
            for stage, row in enumerate(self.order):
                while places[stage] < len(row):
                    action = row[places[stage]]
                    before = remote_dependencies(action, len(self.pieces), halved)
                    if any(one not in done for one in before):
                        break
                    since = posted[stage] if ahead else free[stage]
                    ready = max(
                        (max(done[one], since) + talking * self._crossing[one.chunk, action.chunk] for one in before),
                        default=0.0,
                    )
                    ready = max(ready, talking * self._gathers[0][action.chunk])
                    posted[stage] = free[stage]  # what comes next is received beside this
                    taken = self.seconds(action) + talking * self.summing(action)
                    done[action] = free[stage] = max(free[stage], ready) + taken
                    places[stage], left = places[stage] + 1, left - 1
        return free

    def _among_copies(self, kind: str, stage: int, numel: int) -> tuple[float, Sequence[Traffic]]:
        """A collective of so many elements over the copies of a stage, in all places of it at once."""
        alike = [self.ranks(stage)[at :: self.staging.tp] for at in range(self.staging.tp)]
        size = self.workload.element_size
        return concurrent_collectives_cost(self.place, kind, [numel * size] * len(alike), alike, size)

    def _moving(self, numel: int) -> float:
        """Seconds in which so many elements are copied into a flat tensor, or out of it."""
        work = OpCost("copy", 0.0, 2 * numel * self.workload.element_size, self.workload.dtype)
        return cost_terms.slowest_op_time(work, self.place, self.model)

    @cached_property
    def _gathers(self) -> tuple[list[float], list[Sequence[Traffic]]]:
        """When each piece is whole, from the beginning of a step on; and what all ranks send for it."""
        whole, sent = [0.0] * len(self.pieces), list[Sequence[Traffic]]()
        for stage in range(self.staging.pp) if self.sharded else ():
            now = 0.0
            for at in range(stage, len(self.pieces), self.staging.pp):
                part = self.kept(self.pieces[at].parameters)
                taken, traffic = self._among_copies("all_gather", stage, self.copies * part)
                now += self._moving(part) + taken
                whole[at] = now + self._moving(self.copies * part)
                sent.append(traffic)
        return whole, sent

    def _sums(self, stage: int) -> tuple[float, list[Sequence[Traffic]]]:
        """The sums of the gradients of a stage over its copies; and what all ranks send in them."""
        if self.copies == 1:
            return 0.0, []
        if not self.sharded:
            numel = sum(one.numel for one in unique_parameters(self.of_stage(stage)))
            seconds, together = self._among_copies("all_reduce", stage, numel + 1)
            return seconds, [together]
        seconds, flags = self._among_copies("all_reduce", stage, 1)
        sent = [flags]
        for piece in self.of_stage(stage):
            whole = self.copies * self.kept(piece.parameters)
            taken, traffic = self._among_copies("reduce_scatter", stage, whole)
            seconds += self._moving(whole) + taken
            sent.append(traffic)
        return seconds, sent

    def summed(self) -> tuple[float, list[Sequence[Traffic]]]:
        """When gradients are summed over copies, and over stages that share a parameter; and what all ranks send."""
        done, sent, size = self.ends(talking=True), [*self._gathers[1]], self.workload.element_size
        for stage in range(self.staging.pp):
            seconds, sums = self._sums(stage)
            done[stage] += seconds
            sent += sums
        known = {one.name: one for piece in self.pieces for one in piece.parameters}
        tied = tied_parameters_by_stages(self.workload.blocks, self.staging.blocks_per_chunk, self.staging.pp, known)
        for stages, names in tied.items():
            numel = self.kept(known[name] for name in names)
            groups = [[self.ranks(stage)[place] for stage in stages] for place in range(self.width)]
            seconds, traffic = concurrent_collectives_cost(
                self.place, "all_reduce", [numel * size] * len(groups), groups, size
            )
            together = max(done[stage] for stage in stages) + seconds
            done = [together if stage in stages else end for stage, end in enumerate(done)]
            sent.append(traffic)
        return max(done), sent

    def handed(self) -> list[Traffic]:
        """What each rank sends to other stages."""
        sent, stages = [Traffic()] * self.place.num_ranks, self.staging.pp
        for at, piece in enumerate(self.pieces[:-1]):
            for giver, taker in ((at, at + 1), (at + 1, at)) if stages > 1 else ():
                assert giver % stages != taker % stages, "neighbours live on different stages"
                for place, rank in enumerate(self.ranks(giver % stages)):
                    samples = self.shares[place // self.staging.tp]
                    sent[rank] += Traffic(nbytes=samples * piece.output_bytes, messages=self.staging.num_microbatches)
        return sent

    def told(self) -> tuple[float, list[Traffic]]:
        """The last stage tells the loss to the others: two numbers."""
        sent, seconds = [Traffic()] * self.place.num_ranks, 0.0
        for place in range(self.width):
            ranks = [self.ranks(stage)[place] for stage in range(self.staging.pp)]
            ranks = ranks[-1:] + ranks[:-1]
            seconds, traffic = native_collective_cost(self.place, "broadcast", 8, 4, ranks)
            for rank, one in zip(ranks, traffic, strict=True):
                sent[rank] = one
        return seconds, sent

    def memory(self, stage: int) -> dict[str, int]:
        """Bytes by kind on a worker of a stage, with all micro-batches that are under way."""
        mine, size = self.of_stage(stage), self.workload.element_size
        whole, own = (size * count for count in self.elements(stage))
        held = most = 0.0
        last = "W" if self.staging.schedule == "zero_bubble" else "B"
        for kind, piece, _ in self.order[stage]:
            kept = self.samples * sum(self.workload.layers[place].activation for place in self.pieces[piece].layers)
            held += kept if kind == "F" else -kept if kind == last else 0.0
            most = max(most, held)
        states = {"parameters": own, "optimizer": round(own * self.workload.optimizer_state)}
        computing = {"gradients": whole, "activations": round(most + max(map(self._beside, mine)))}
        if not self.sharded:
            return {**states, **computing}
        flat = size * self.copies * max(self.kept(piece.parameters) for piece in mine)
        summing = {"gradients": whole + own, "activations": 0, "whole blocks": whole + flat}
        return {**states, **max({**computing, "whole blocks": whole}, summing, key=total_bytes)}

    def elements(self, stage: int) -> tuple[int, int]:
        """Of the parameters of a stage, and of what each of its workers keeps of them."""
        parameters = unique_parameters(self.of_stage(stage))
        return sum(one.numel for one in parameters), self.kept(parameters)

    def _beside(self, piece: WorkloadChunk) -> float:
        """The most that a layer has in backward beside what is kept."""
        kept, most, layers = 0.0, 0.0, self.workload.layers
        for place, layer in enumerate(layers[: piece.layers[-1] + 1]):
            kept += self.samples * layer.activation
            if place in piece.layers and layer.backward_held:
                most = max(most, peak_bytes_at(layer.backward_held, self.samples) - kept)
        return most


def pipeline_cost(pipelines: Pipelines) -> Cost:
    """The closed form of one step."""
    staging, place, workload = pipelines.staging, pipelines.place, pipelines.workload
    stages = range(staging.pp)
    end, summing = pipelines.summed()
    telling, told = pipelines.told()
    updates = []
    for stage in stages:
        tensors, first = len(unique_parameters(pipelines.of_stage(stage))), pipelines.ranks(stage)[0]
        _, own = pipelines.elements(stage)
        updates.append(cost_terms.update_time(place, first, own, tensors, workload, pipelines.model))
    work = [sum(map(pipelines.seconds, row)) + update for row, update in zip(pipelines.order, updates, strict=True)]
    compute, update = max(work), max(updates)
    alone = max(pipelines.ends(talking=False)) + update
    whole = end + telling + update
    bubble = max(0.0, alone - compute)
    memory = [pipelines.memory(stage) for stage in stages]
    each = f"{staging.num_microbatches} micro-batch(es) of {pipelines.samples} sample(s)"
    cut = "+".join(map(str, staging.blocks_per_chunk))
    shared = f"{splits_note(with_block_local_tp_pairs(pipelines.whole), staging.tp)}; " if staging.tp > 1 else ""
    return Cost(
        compute=compute,
        bubble=bubble,
        exposed_communication=max(0.0, whole - compute - bubble),
        sent=sum_traffic([pipelines.handed(), told, *summing, *pipelines.group_traffic()], place.num_ranks),
        memory=max(memory, key=total_bytes),
        notes=(f"{pipelines.copies} pipeline(s) of {staging.pp} stage(s), {cut} parts of the model; {shared}{each}",),
    )
