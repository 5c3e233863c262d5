"""The closing line of `geartrain run`."""

import random
import re

import pytest

from geartrain.common.job_record import JobRecord, JobSpec, Member
from geartrain.pool.speedup import SpeedupMeter

MAIN = Member(id="a", name="desktop", speed=16)
OTHER = Member(id="b", name="laptop")
START_SECONDS = 20
LAUNCH_SECONDS = 1


def describe(*phases):
    """Each phase has a number of steps, their duration, and whether the other node takes part."""
    meter = SpeedupMeter()
    record = JobRecord(main_id="a", spec=JobSpec(strategy="ddp", batch=8), round_id="r", state_id="s", members=(MAIN,))
    meter.update(record)
    for steps, seconds, is_shared in [(1, START_SECONDS, False), *phases]:
        for _ in range(steps):
            members = (MAIN, OTHER) if is_shared else (MAIN,)
            step = record.step + 1
            if members != record.members:
                record = record.with_event("joined" if is_shared else "left", OTHER, record.time)
            record = record.replace(step=step, num_commits=step, time=record.time + seconds, members=members)
            meter.update(record)
            meter.update(record)
    return meter.describe(record.time)


@pytest.mark.parametrize(
    ("phases", "verdict"),
    [
        ([(10, 1, False), (100, 0.5, True)], "1.55 times as fast as desktop alone"),  # 126 s against 81 s
        ([(2, 9, False), (8, 1, False), (100, 0.95, True)], "not clearly"),  # warming up is not the speed alone
        ([(10, 1, False), (1, 90, True), (100, 0.5, True)], "slower"),  # the pause for joining counts
        ([(4, 1, False), (6, 2, False), (100, 1, True)], "is unknown"),  # the steps alone are too uneven
        ([(10, 1, False), (100, 2, True)], "slower"),
        ([(10, 1, False), (50, 0.5, True), (1, 30, True), (50, 0.5, True)], "unknown: 1.1 to 1.5 times"),
        ([(100, 0.1, True)], "unknown, since desktop was hardly timed alone"),
        ([(100, 1, True)], "slower"),
        ([(10, 1, False)], "alone; no other"),
    ],
)
def test_verdict_follows_the_times(phases, verdict):
    assert verdict in describe(*phases)


def test_a_figure_is_within_five_percent_of_the_true_speedup():
    num_figures = 0
    for seed in range(150):
        chance = random.Random(seed)
        noise = chance.choice([0.01, 0.03, 0.1, 0.3])
        speedup = chance.uniform(1.1, 3)
        evaluation, stall = chance.choice([(0, 0), (0, 0), (20, 0), (0, 20)])
        times = [chance.lognormvariate(0, noise) for _ in range(200)]
        num_alone = chance.choice([5, 10, 40])
        phases = [
            (1, each if step < num_alone else each / speedup, step >= num_alone) for step, each in enumerate(times)
        ]
        phases[150] = (1, phases[150][1] + evaluation + stall, True)
        own_start = START_SECONDS - chance.uniform(1.5, 7)  # the rest of that time is the job's
        command = LAUNCH_SECONDS + START_SECONDS + sum(seconds for _, seconds, _ in phases)
        true = (own_start + sum(times) + evaluation) / command
        verdict = describe(*phases)
        if figure := re.match(r"([\d.]+) times as fast", verdict):
            num_figures += 1
            assert float(figure[1]) == pytest.approx(true, rel=0.05), seed
        else:
            assert "unknown" in verdict or true < 1.1, seed
    assert num_figures >= 30


def test_node_that_left_between_two_records_is_counted():
    record = JobRecord(main_id="a", spec=JobSpec(strategy="ddp"), round_id="r", state_id="s", members=(MAIN,))
    meter = SpeedupMeter()
    meter.update(record.with_event("joined", MAIN, 0).with_event("joined", OTHER, 0).replace(step=9, num_commits=9))
    assert meter.describe(1.0) == "desktop took nearly all steps alone"


def test_script_without_training_has_no_verdict():
    assert SpeedupMeter().describe(1.0) is None
