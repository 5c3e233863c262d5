"""The plan of each step's work, on jobs in virtual time whose nodes and samples take known times."""

import itertools
import random
from dataclasses import dataclass, field

import numpy as np
import pytest

from geartrain.attach.data.batch_source import StepSamples
from geartrain.attach.data.lengths import arrange_step
from geartrain.attach.data.work_split import BatchShare, StepDivision, mean_relative_length, split_step
from geartrain.common.job_record import JobRecord, JobSpec, Member, Report
from geartrain.common.sharing import Division, Sharing
from geartrain.elastic.accounting import account_round
from geartrain.elastic.record_shares import after_removal, assign_shares, balance_shares
from geartrain.elastic.shares import SpeedMeter

ANY_PARTS = Sharing(allows_odd_parts=True)
COSTS = {
    "tokens": sum,
    "padded": lambda lengths: len(lengths) * max(lengths),
    "samples": lambda lengths: 100 * len(lengths),  # as for images that are resized
}


def start(members, size, count, sharing, *, looks_ahead):
    spec = JobSpec(strategy="ddp", batch=size * count, loader_batch=size, exchanges_every_step=True)
    record = JobRecord(main_id="0", spec=spec, round_id="r", state_id="s", members=tuple(members), sharing=sharing)
    return assign_shares(record).replace(is_delayed=looks_ahead)


@dataclass
class Job:
    """Each node's time has 3 % of noise. With look-ahead, a node needs a step's mean only at the end of its next."""

    speeds: tuple
    size: int = 8
    count: int = 1
    sigma: float = 0.0
    knows_lengths: bool = True
    looks_ahead: bool = False
    cost: str = "tokens"
    sharing: Sharing = ANY_PARTS
    plans: list = field(default_factory=list)

    def speedup(self, seed, steps=300):
        """Return it against the first node alone, from the command's first step on."""
        noise = np.random.default_rng(seed)
        batch = self.size * self.count
        lengths = (100 * np.exp(self.sigma * noise.standard_normal(steps * batch)).clip(max=4) + 1).astype(int).tolist()
        read = (lambda samples: [lengths[index] for index in samples]) if self.knows_lengths else None
        members = [Member(id=str(index), name="", needs_share=not index) for index in range(len(self.speeds))]
        record = start(members, self.size, self.count, self.sharing, looks_ahead=self.looks_ahead)
        meters = [SpeedMeter() for _ in members]
        clocks = np.zeros(len(members))
        mean_arrives = alone = 0.0

        def seconds(samples):
            return COSTS[self.cost]([lengths[index] for index in samples]) / 100 / batch

        for step in range(steps):
            indices = range(step * batch, (step + 1) * batch)
            batches = [indices[begin : begin + self.size] for begin in range(0, batch, self.size)]
            alone += sum(map(seconds, batches))
            self.plans.append(record.plan)
            reports = {member.id: Report(speed=meter.speed) for member, meter in zip(members, meters, strict=True)}
            trained = []
            for index, member in enumerate(record.members):
                _, own = arrange_step(StepSamples(batches=batches), share_of(record, member), split_step, read)
                own = [each for each in own if each.weight]
                trained += [sample for each in own for sample in each.samples]
                time = sum(seconds(each.samples) for each in own) / self.speeds[index] * noise.normal(1, 0.03)
                meters[index].add(sum(each.num_counted for each in own), time, mean_relative_length(own))
                clocks[index] += time
            assert sorted(trained) == list(indices)
            clocks = np.maximum(clocks, mean_arrives if self.looks_ahead else clocks.max())
            mean_arrives = clocks.max() + 0.1 / sum(self.speeds)
            record = account_round(record, reports, step + 1, clocks.max())
            record = balance_shares(record.replace(is_delayed=self.looks_ahead))
        return alone / clocks.max()


def share_of(record, member):
    plan = record.plan
    division = StepDivision(
        stops=plan.stops(record.step),
        weights=plan.weights,
        is_whole=plan.is_whole,
        moves_pairs=not plan.allows_odd_parts,
    )
    return BatchShare(
        start=member.start,
        stop=member.stop,
        batch=record.spec.batch,
        is_whole=plan.is_whole,
        division=division if plan.weights else None,
    )


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(
    ("options", "target"),
    [
        ({"speeds": (1, 1), "sigma": 0.8}, 1.85),
        ({"speeds": (1, 0.5), "sigma": 0.8}, 1.35),
        ({"speeds": (1, 1), "sigma": 0.8, "knows_lengths": False, "looks_ahead": True}, 1.85),
        ({"speeds": (1, 0.5), "sigma": 0.8, "knows_lengths": False, "looks_ahead": True}, 1.35),
        ({"speeds": (1, 1), "size": 1, "count": 8}, 1.85),
        ({"speeds": (1, 1), "size": 1, "count": 8, "sigma": 0.8}, 1.85),
        ({"speeds": (1, 0.5), "looks_ahead": True}, 1.4),
        ({"speeds": (1, 1, 1), "looks_ahead": True}, 2.7),
        ({"speeds": (1, 1, 1), "looks_ahead": True, "sharing": Sharing()}, 2.7),
        # Without look-ahead, no division of eight equal samples beats 8 / 6 and 8 / 3. Noise takes 2 % of that.
        ({"speeds": (1, 0.5)}, 1.29),
        ({"speeds": (1, 1, 1)}, 2.58),
    ],
    ids=str,
)
def test_speedup(options, target, seed):
    assert Job(**options).speedup(seed) >= target


@pytest.mark.parametrize("cost", ["padded", "samples"])
@pytest.mark.parametrize("speeds", [(1, 1), (1, 0.5), (1, 1, 0.6)])
def test_lengths_do_no_harm_if_time_does_not_follow_the_tokens(speeds, cost):
    known, unknown = (Job(speeds, sigma=0.8, cost=cost, knows_lengths=each).speedup(0) for each in (True, False))
    assert known >= 0.97 * unknown


@pytest.mark.parametrize("seed", range(5))
def test_long_samples_do_not_cost_a_node_its_share(seed):
    job = Job((1, 0.8), size=1, count=2, sigma=0.8, knows_lengths=False)
    job.speedup(seed, steps=20)
    assert all(all(plan.sizes("1")) for plan in job.plans)


@pytest.mark.parametrize("seed", range(3))
def test_equal_nodes_get_the_same_samples_in_every_run(seed):
    job = Job((1, 1), sigma=0.8)
    job.speedup(seed)
    assert len(set(job.plans)) == 1


def random_record(chance):
    members = [
        Member(
            id=str(index),
            name="",
            speed=chance.choice([None, chance.uniform(0.1, 3)]),
            max_share=chance.choice([None, None, chance.randint(1, 64)]) if index else None,
            needs_share=not index,
        )
        for index in range(chance.randint(1, 5))
    ]
    sharing = chance.choice([Sharing(), ANY_PARTS, Sharing(min_part=32), Sharing(division=Division.WHOLE)])
    size = chance.choice([1, 2, 7, 8, 12, 64, 160])
    record = start(members, size, chance.randint(1, 5), sharing, looks_ahead=chance.random() < 0.5)
    return assign_shares(record).at_step(1)


def test_every_turn_of_every_plan_keeps_the_limits():
    chance = random.Random(0)
    for _ in range(400):
        record = random_record(chance)
        plan = record.plan
        size = record.spec.loader_batch
        for step in range(len(plan.turns)):
            members = record.at_step(step).members
            assert list(itertools.chain(*(member.share for member in members))) == list(range(record.spec.batch))
            for member in members:
                count = len(member.share)
                assert bool(count) == bool(record.mean_share(member)) and count <= (member.max_share or count)
                assert count % size == 0 if plan.is_whole else count == 0 or count >= record.sharing.min_part
        assert not plan.weights or plan.is_whole or record.sharing.min_part == 1


def test_the_others_keep_their_samples_when_a_node_is_lost_and_its_own_can_be_found():
    chance = random.Random(1)
    for _ in range(200):
        record = random_record(chance).replace(step=1)
        size = record.spec.loader_batch
        samples = range(record.spec.batch - chance.choice([0, 0, size // 2]))  # the end of an epoch may be short
        step = StepSamples(batches=[samples[begin : begin + size] for begin in range(0, len(samples), size)])
        lengths = [chance.randint(1, 500) for _ in samples]

        def take(step, share, lengths=lengths):
            step, own = arrange_step(step, share, split_step, lambda indices: [lengths[index] for index in indices])
            return step, [sample for each in own if each.weight for sample in each.samples]

        *kept, lost = record.members
        if not kept:
            continue
        later = after_removal(record.without(lost.id))
        arranged, _ = take(step, share_of(record, record.main))
        trained = [sample for each in later.members for sample in take(step, share_of(later, each))[1]]
        owed = split_step(arranged.batches, share_of(record, lost))
        assert sorted(trained + [sample for each in owed if each.weight for sample in each.samples]) == list(samples)
        assert sorted(map(sorted, arranged.batches)) == sorted(map(sorted, step.batches))

        again = assign_shares(later.replace(is_delayed=False))  # A node may repeat the step, or read it for once.
        assert take(arranged, share_of(again, again.main))[1] == take(step, share_of(again, again.main))[1]
