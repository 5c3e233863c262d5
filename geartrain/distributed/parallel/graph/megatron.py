"""What a step takes when Megatron-LM runs it: stages, neighbours that share linear maps, copies that share states.

one of t neighbours, for each micro-batch
    forward      its part of a block; 2 gathers and 2 sums of all tokens' vectors
    backward     likewise, 4 and 2                                      what a gather gave is not kept
afterwards, over C copies
    reduce-scatter of gradients in fp32;  update of 1/C of the parameters;  all-gather of parameters in bf16
memory, bytes per parameter
    2 parameters + 4 gradients + 12/C for fp32 copies and moments

Nothing overlaps with anything. For each shape of weights Transformer Engine keeps a tensor that stands in for their
gradient, which is added elsewhere.

Source: Narayanan et al. 2021, arXiv 2104.04473; Korthikanti et al. 2022, arXiv 2205.05198.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

from geartrain.distributed import cost_terms
from geartrain.distributed.parallel.graph.megatron_kernels import Share
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm.transfer_times import concurrent_collectives_cost, transfer_time
from geartrain.perf.compute.compute import ComputeModel, OpCost
from geartrain.perf.graph.schedule_actions import PipelineAction, actions_by_stage, remote_dependencies
from geartrain.perf.memory import total_bytes
from geartrain.perf.step_cost import Cost, Traffic, sum_traffic

_GATHERS, _SUMS = (2, 4), (2, 2)
"""Of a block, in forward and in backward."""


@dataclass(frozen=True, eq=False)
class MegatronLayout:
    """Who has what: neighbours share linear maps, then come copies, then stages.

    Attributes:
        share: what a worker has of the model.
        stages: that the blocks are cut into.
        micro_batches: of a step.
    """

    share: Share
    place: Placement
    model: ComputeModel
    stages: int
    micro_batches: int

    @property
    def copies(self) -> int:
        return self.place.num_workers // (self.stages * self.share.tensor)

    @property
    def blocks(self) -> int:
        """Of a stage."""
        return self.share.model.num_layers // self.stages

    @property
    def neighbours(self) -> list[range]:
        tensor = self.share.tensor
        return [range(first, first + tensor) for first in range(0, self.place.num_workers, tensor)]

    @property
    def alike(self) -> list[range]:
        """The workers with the same parameters."""
        tensor, width = self.share.tensor, self.copies * self.share.tensor
        firsts = (stage * width + at for stage in range(self.stages) for at in range(tensor))
        return [range(first, first + width, tensor) for first in firsts]

    def numel(self, stage: int) -> int:
        """Parameters of a worker."""
        words, width = self.share.words, self.share.model.hidden_size
        ends = (stage == 0) * words * width + (stage == self.stages - 1) * (words + 1) * width
        return self.blocks * self.share.block_numel + ends

    def seconds(self, works: Iterable[OpCost]) -> float:
        """Of the slowest worker."""
        return sum(cost_terms.slowest_op_time(work, self.place, self.model) for work in works)

    @cached_property
    def computing(self) -> list[tuple[float, float]]:
        """Forward and backward of a micro-batch, by stage."""
        block, first, last = (
            tuple(map(self.seconds, ways)) for ways in (self.share.block(), self.share.embedding(), self.share.scores())
        )
        return [
            (
                self.blocks * block[0] + (stage == 0) * first[0] + (stage == self.stages - 1) * last[0],
                self.blocks * block[1] + (stage == 0) * first[1] + (stage == self.stages - 1) * last[1],
            )
            for stage in range(self.stages)
        ]

    def collective(self, kind: str, nbytes: int, element: int, groups: list[range]) -> tuple[float, Sequence[Traffic]]:
        """In all groups at a time."""
        if len(groups[0]) == 1:
            return 0.0, (Traffic(),) * self.place.num_ranks
        return concurrent_collectives_cost(self.place, kind, [nbytes] * len(groups), groups, element)

    def exchanges(self, stage: int) -> list[tuple[int, int]]:
        """How many gathers and sums neighbours make for a micro-batch, in forward and in backward."""
        first, last = stage == 0, stage == self.stages - 1
        gathers = self.blocks * _GATHERS[0] + last, self.blocks * _GATHERS[1] + first + last
        sums = self.blocks * _SUMS[0] + first, self.blocks * _SUMS[1] + last
        return [(gathers[way], sums[way]) for way in (0, 1)]

    @cached_property
    def exchanged(self) -> tuple[tuple[float, Sequence[Traffic]], tuple[float, Sequence[Traffic]]]:
        """A gather and a sum of the vectors of all tokens."""
        nbytes = self.share.handed_on
        return (
            self.collective("all_gather", nbytes, 2, self.neighbours),
            self.collective("reduce_scatter", nbytes, 2, self.neighbours),
        )

    @cached_property
    def crossing(self) -> float:
        """Seconds of the vectors of all tokens from one stage to the next, from all copies and neighbours at once."""
        if self.stages == 1:
            return 0.0
        width, part = self.copies * self.share.tensor, self.share.handed_on // self.share.tensor
        return transfer_time(self.place, [(rank, rank + width, part) for rank in range(width)])

    def end(self, *, talking: bool) -> float:
        """When the last stage has computed all; without `talking` if nothing had to be sent."""
        order = actions_by_stage("1f1b", self.stages, self.stages, self.micro_batches)
        taken = [list(pair) for pair in self.computing]
        for stage in range(self.stages if talking else 0):
            for way, (gathers, sums) in enumerate(self.exchanges(stage)):
                taken[stage][way] += gathers * self.exchanged[0][0] + sums * self.exchanged[1][0]
        done, free, left = dict[PipelineAction, float](), [0.0] * self.stages, [iter(row) for row in order]
        waiting = [next(row, None) for row in left]
        while any(waiting):
            for stage, action in enumerate(waiting):
                before = remote_dependencies(action, self.stages, False) if action else ()
                if action and all(one in done for one in before):
                    ready = max((done[one] + talking * self.crossing for one in before), default=0.0)
                    free[stage] = done[action] = max(free[stage], ready) + taken[stage][action.kind != "F"]
                    waiting[stage] = next(left[stage], None)
        return max(free)

    def update(self, stage: int) -> list[OpCost]:
        """What moves memory at the end: gradients are scaled and cleared, a part of all is updated."""
        numel = self.numel(stage)
        mine = -(-numel // self.copies)
        scaled = 8.0 * numel if self.copies > 1 else 0.0
        return [
            OpCost("merge", 0.0, 4.0 * numel + scaled, "bf16"),
            OpCost("squares", 0.0, 4.0 * mine, "bf16"),
            OpCost("update", 0.0, 34.0 * mine, "bf16"),  # reads gradient, parameter, moments; writes them, and bf16
        ]

    def memory(self, stage: int) -> dict[str, int]:
        """Bytes by kind on a worker of a stage at its fullest moment."""
        share, numel, last = self.share, self.numel(stage), stage == self.stages - 1
        under_way = min(self.stages - stage, self.micro_batches)
        stand_ins = 2 * (share.block_numel + last * share.words * share.model.hidden_size)
        gathered = 2 * share.handed_on if share.tensor > 1 else share.handed_on
        gate = 6 * share.rows * share.model.intermediate_size // share.tensor
        scores = 2 * share.rows * share.words if last else 0
        return {
            "parameters": 2 * numel,
            "gradients": 4 * numel,
            "optimizer": 12 * -(-numel // self.copies),
            "activations": under_way * self.blocks * share.kept() + max(gate, scores + gathered),
            "temporaries": stand_ins,
        }


def megatron_cost(layout: MegatronLayout) -> Cost:
    """The closed form of one step."""
    stages, micro_batches = range(layout.stages), layout.micro_batches
    most = max(map(layout.numel, stages))
    summing = layout.collective("reduce_scatter", 4 * most, 4, layout.alike)
    gathering = layout.collective("all_gather", 2 * most, 2, layout.alike)
    updates = [layout.seconds(layout.update(stage)) for stage in stages]
    alone, whole = layout.end(talking=False) + max(updates), layout.end(talking=True) + max(updates)
    whole += summing[0] + gathering[0]
    compute = max(micro_batches * sum(each) + update for each, update in zip(layout.computing, updates, strict=True))
    share, copies = layout.share, layout.copies
    memory = max(map(layout.memory, stages), key=total_bytes)
    notes = (
        f"as Megatron-LM runs it: {copies} copies, {layout.stages} stage(s), {share.tensor} neighbour(s) share each "
        f"linear layer; {micro_batches} micro-batch(es) of {share.samples} sample(s)",
    )
    return Cost(
        compute=compute,
        bubble=max(0.0, alone - compute),
        exposed_communication=max(0.0, whole - max(alone, compute)),
        sent=sum_traffic([summing[1], gathering[1], *_sent(layout)], layout.place.num_ranks),
        memory=memory,
        notes=notes,
    )


def _sent(layout: MegatronLayout) -> list[Sequence[Traffic]]:
    """What ranks send for all micro-batches: to neighbours and to other stages."""
    width, tensor = layout.copies * layout.share.tensor, layout.share.tensor
    found = []
    for rank in range(layout.place.num_ranks):
        stage, sent = rank // width, Traffic()
        for counts in layout.exchanges(stage):
            for count, (_, traffic) in zip(counts, layout.exchanged, strict=True):
                one = traffic[rank]
                sent += Traffic(nbytes=count * one.nbytes, messages=count * one.messages)
        handed = (stage > 0) + (stage < layout.stages - 1)
        sent += Traffic(nbytes=handed * layout.share.handed_on / tensor, messages=handed)
        found.append(Traffic(nbytes=sent.nbytes * layout.micro_batches, messages=sent.messages * layout.micro_batches))
    return [found]
