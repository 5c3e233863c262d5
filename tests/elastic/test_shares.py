"""The division of a batch among members, and the measurement of their speeds."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geartrain.common.job_record import JobRecord, JobSpec, Member
from geartrain.common.sharing import Division, Sharing
from geartrain.core.splits import share_ranges
from geartrain.elastic.record_shares import assign_shares, balance_shares, would_gain_without_counting
from geartrain.elastic.shares import Capacity, SpeedMeter, divide

SPEEDS = st.floats(0.01, 100)
CAPACITIES = st.builds(Capacity, speed=st.none() | SPEEDS, minimum=st.integers(1, 8))


def step_seconds(shares, speeds):
    return max(share / speed for share, speed in zip(shares, speeds, strict=True))


@given(st.integers(8, 200), st.lists(CAPACITIES, min_size=1, max_size=6), st.integers(1, 8))
def test_shares_cover_the_batch_in_whole_microbatches(batch, capacities, unit):
    ranges = share_ranges(divide(batch, capacities, unit=unit))
    assert list(itertools.chain(*ranges)) == list(range(batch))
    for positions, capacity in zip(ranges, capacities, strict=True):
        if positions:
            assert positions.start % unit == 0
            assert len(positions) >= capacity.minimum


@given(st.integers(1, 9), st.lists(SPEEDS, min_size=1, max_size=3))
def test_no_other_division_is_faster(batch, speeds):
    divisions = [each for each in itertools.product(range(batch + 1), repeat=len(speeds)) if sum(each) == batch]
    best = min(step_seconds(each, speeds) for each in divisions)
    shares = divide(batch, [Capacity(speed=speed) for speed in speeds])
    assert step_seconds(shares, speeds) == pytest.approx(best)


def test_maximum_moves_samples_to_others_or_leaves_a_shortfall():
    assert divide(20, [Capacity(speed=9, maximum=8), Capacity(speed=1)]) == [8, 12]
    assert divide(20, [Capacity(speed=9, maximum=8), Capacity(speed=1, maximum=4)]) == [8, 4]


def test_local_data_counts_by_size_and_not_by_speed():
    assert divide(16, [Capacity(speed=1, local_samples=1400), Capacity(speed=9, local_samples=200)]) == [14, 2]
    assert divide(16, [Capacity(local_samples=10_000), Capacity(local_samples=5)]) == [15, 1]


def test_shares_ignore_noise_and_follow_a_change():
    assert divide(200, [Capacity(speed=108), Capacity(speed=92)], previous=[100, 100]) == [100, 100]
    assert divide(200, [Capacity(speed=120), Capacity(speed=80)], previous=[100, 100]) == [120, 80]


@given(st.integers(1, 100), st.lists(st.none() | SPEEDS, min_size=1, max_size=6), st.none() | st.integers(1, 50))
def test_a_job_has_even_shares_unless_that_would_cost_a_node_or_a_sample(batch, speeds, max_share):
    members = [Member(id=str(index), name="", speed=speed, max_share=max_share) for index, speed in enumerate(speeds)]
    members[0] = members[0].replace(needs_share=True)
    spec = JobSpec(strategy="ddp", batch=batch)
    record = assign_shares(JobRecord(main_id="0", spec=spec, round_id="r", state_id="s", members=tuple(members)))
    shares = [member.share for member in record.members]
    assert list(itertools.chain(*shares)) == list(range(min(batch, len(speeds) * (max_share or batch))))
    assert shares[0]
    if batch % 2 == 0 and batch >= 2 * len(speeds) and max_share is None:
        assert all(len(share) % 2 == 0 for share in shares)


def job(speeds, size, count, sharing=None, *, counts=False, **last_member):
    members = [Member(id=str(index), name="", speed=speed, needs_share=not index) for index, speed in enumerate(speeds)]
    members[-1] = members[-1].replace(**last_member)
    spec = JobSpec(
        strategy="ddp",
        batch=size * count,
        loader_batch=size,
        share_unit=count if counts else 1,
        counts_microbatches=counts,
    )
    record = JobRecord(main_id="0", spec=spec, round_id="r", state_id="s", members=tuple(members))
    return assign_shares(record.replace(sharing=sharing or Sharing()))


def division(record):
    return [len(member.share) for member in record.members], record.are_shares_whole


WHOLE = Sharing(division=Division.WHOLE)


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (job([1, 1], 1, 8), ([4, 4], True)),
        (job([3, 1], 8, 4), ([24, 8], True)),
        (job([1, 1], 8, 3), ([12, 12], False)),
        (job([1, 1], 8, 1), ([4, 4], False)),
        (job([1, 1], 8, 4, counts=True), ([16, 16], False)),
        (job([1, 1], 8, 4, max_microbatch=4), ([16, 16], False)),
        (job([1, 1], 8, 3, WHOLE), ([16, 8], True)),
        (job([1, 1, 1], 8, 2, WHOLE), ([8, 8, 0], True)),
        (job([1, 9], 8, 1, WHOLE), ([8, 0], True)),
        (job([1, 1], 8, 4, WHOLE, counts=True), ([32, 0], True)),
        (job([1, 1], 8, 4, WHOLE, max_microbatch=4), ([32, 0], True)),
        (job([1, 1], 8, 4, Sharing(division=Division.NOTHING)), ([32, 0], True)),
        (job([1, 1], 8, 1, is_verified=False), ([8, 0], False)),
        (job([3, 1], 128, 1, Sharing(min_part=32)), ([96, 32], False)),
        (job([9, 1], 128, 1, Sharing(min_part=32)), ([128, 0], False)),
        (job([1, 1], 48, 1, Sharing(min_part=32)), ([48, 0], True)),
    ],
)
def test_nodes_get_whole_microbatches_where_possible_and_parts_where_allowed(record, expected):
    assert division(record) == expected
    assert division(balance_shares(record)) == expected


def test_the_kind_of_the_shares_changes_in_the_same_step_as_the_shares():
    record = assign_shares(job([1, 1], 8, 3).replace(is_delayed=True, sharing=WHOLE))
    assert division(record) == ([12, 12], False)
    assert division(record.at_step(1)) == ([16, 8], True)


def test_only_a_loop_that_would_gain_is_told_not_to_count():
    assert would_gain_without_counting(job([1, 1], 1, 8, counts=True))
    assert would_gain_without_counting(job([1, 1], 8, 4, WHOLE, counts=True))
    assert not would_gain_without_counting(job([1, 1], 8, 4, counts=True))


def test_meter_ignores_the_warm_up_and_one_pause():
    meter = SpeedMeter()
    meter.add(10, 60.0)
    assert meter.speed is None
    for seconds in (1.0, 1.0, 30.0, 1.0):
        meter.add(10, seconds)
    assert meter.speed == 10
    for _ in range(5):
        meter.add(10, 2.0)
    assert meter.speed == 5


@pytest.mark.parametrize("slow_speed", [0.1, 0.5, 0.9])
def test_standby_costs_little_and_ends_when_the_member_recovers(slow_speed):
    meters = [SpeedMeter(), SpeedMeter()]

    def run(speeds, steps, shares):
        seconds = 0.0
        for _ in range(steps):
            shares = divide(16, [Capacity(speed=meter.speed) for meter in meters], previous=shares)
            for meter, share, speed in zip(meters, shares, speeds, strict=True):
                meter.add(share, share / speed)
            seconds += step_seconds(shares, speeds)
        return shares, seconds

    shares, _ = run([16, slow_speed], 3, None)
    assert shares == [16, 0]
    shares, seconds = run([16, slow_speed], 1000, shares)
    assert seconds < 1030
    shares, _ = run([16, 16], 600, shares)
    assert shares == [8, 8]
