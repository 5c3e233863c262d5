"""The decisions of an elastic job's main node, on a model of a job whose speeds and links are known."""

import random
from dataclasses import dataclass, field

import pytest

from geartrain.auto.review import JobReview, Limits
from geartrain.auto.rule import BLOCKING, EXACT, LOOK_AHEAD
from geartrain.common.job_record import Advice, JobRecord, JobSpec, Member
from geartrain.elastic.admission import Admission, add_member
from geartrain.elastic.record_shares import assign_shares, balance_shares

BATCH = 48
SMALL = 10**5
LARGE = 10**7


@dataclass
class Node:
    """`slowdown` is its seconds for the whole batch, and `link` those of an exact round."""

    slowdown: float = 1.0
    link: float = 0.0
    first_step: int = 0


@dataclass
class Job:
    """The main node takes 1 s for a batch. A joining node pauses the job for three exact rounds."""

    others: list
    gradient_bytes: int = LARGE
    latency: float = 0.002
    update: float = 0.0
    is_launch_bound: bool = False
    has_growing_traffic: bool = False
    has_busy_cpu: bool = False
    slow_steps: range = range(0)
    jitter: float = 0.03
    main: dict = field(default_factory=dict)
    seconds: float = 0.0
    exchanges: list = field(default_factory=list)
    sizes: list = field(default_factory=list)

    def run(self, steps):
        noise = random.Random(0)
        nodes = {"main": Node(), **{f"node{index}": node for index, node in enumerate(self.others)}}
        limits = Limits(gradient_bytes=self.gradient_bytes, allows_four_bits=True, allows_look_ahead=True)
        spec = JobSpec(strategy="ddp", batch=BATCH, steps=steps)
        main = Member(id="main", name="main", needs_share=True, **self.main)
        record = assign_shares(JobRecord(main_id="main", spec=spec, round_id="a", state_id="a", members=(main,)))
        review = JobReview()
        admission = Admission(min_nodes=1)
        exchange = review.review(record, EXACT, limits).exchange
        lead = 0.0  # by which a step begins before the previous commit
        for step in range(steps):
            for name, node in nodes.items():
                if (
                    record.member(name) is None
                    and step >= node.first_step
                    and admission.is_standby_over(name, self.seconds)
                ):
                    pause = 3 * node.link if step else 0.0
                    self.seconds += pause
                    admission.note_pause(name, pause)
                    record = assign_shares(add_member(record, Member(id=name, name=name), self.seconds))
            review.begin_step(record, step, exchange, self.seconds - lead)
            self.exchanges.append(exchange)
            self.sizes.append(len(record.members))

            speeds = {each.id: BATCH / nodes[each.id].slowdown for each in record.members}
            if self.is_launch_bound:  # any share takes as long as the whole batch
                speeds = {each.id: len(each.share) for each in record.members}
            compute = max(len(each.share) / speeds[each.id] for each in record.members)
            compute *= noise.uniform(1 - self.jitter, 1 + self.jitter)
            link = max(nodes[name].link for name in speeds) / (1 if exchange == EXACT else 7.5)
            if self.has_growing_traffic:
                link *= 2 * (len(speeds) - 1) / len(speeds)
            link += (2 if step in self.slow_steps else self.latency) * (len(speeds) > 1)
            if self.has_busy_cpu and exchange == LOOK_AHEAD:  # the background thread runs only now and then
                link = max(link, 0.9 * compute)
            is_hidden = exchange == LOOK_AHEAD and link < compute
            # A hidden round is committed during the next step.
            commit = self.seconds + (link if exchange == LOOK_AHEAD and not is_hidden else compute + link)
            self.seconds = (self.seconds + compute if is_hidden else commit) + self.update

            lead = link if exchange == LOOK_AHEAD and not is_hidden else 0.0
            members = tuple(each.replace(speed=speeds[each.id]) for each in record.members)
            record = balance_shares(record.replace(members=members, step=step + 1, time=commit).at_step(step + 1))
            decision = review.review(record, exchange, limits)
            exchange = decision.exchange or exchange
            advice = Advice(standby=decision.standby, trial_seconds=decision.trial_seconds, recalled=decision.recalled)
            admission.follow_advice(record, advice, self.seconds)
            for name in decision.standby:
                record = assign_shares(record.without(name))
        return self


@pytest.mark.parametrize("gradient_bytes", [SMALL, LARGE])
@pytest.mark.parametrize(
    ("link", "exchange", "nodes", "step"),
    [
        (0.02, EXACT, 2, 0.53),
        (0.2, LOOK_AHEAD, 2, 0.5),
        (3, LOOK_AHEAD, 2, 0.5),
        (6, LOOK_AHEAD, 2, 0.8),
        (9, None, 1, 1),
    ],
)
def test_the_table(link, exchange, nodes, step, gradient_bytes):
    job = Job([Node(link=link)], gradient_bytes).run(1000)
    assert job.seconds == pytest.approx(1000 * step, rel=0.05)
    assert job.sizes[30:].count(nodes) > 950
    assert exchange is None or set(job.exchanges[30:]) == {exchange}


@pytest.mark.parametrize(("link", "nodes", "step"), [(1, 4, 0.25), (5, 2, 0.67), (9, 1, 1)])
def test_of_nodes_that_start_together_it_keeps_as_many_as_help(link, nodes, step):
    job = Job([Node(link=link)] * 3, has_growing_traffic=True).run(1000)
    assert job.sizes.count(nodes) > 930
    assert job.seconds == pytest.approx(1000 * step, rel=0.06)


@pytest.mark.parametrize("slowdown", [2.5, 2.9, 3.5])
def test_a_slow_node_is_not_judged_by_the_steps_before_its_share_has_shrunk(slowdown):
    assert set(Job([Node(slowdown=slowdown)], SMALL).run(60).sizes) == {2}


def test_a_failed_trial_of_exact_gradients_is_short():
    assert Job([Node(link=0.3)]).run(300).exchanges.count(EXACT) == 2


def test_a_long_job_finds_a_fast_link_although_its_background_rounds_wait_for_the_cpu():
    assert set(Job([Node(link=0.02)], has_busy_cpu=True).run(1000).exchanges[30:]) == {EXACT}


@pytest.mark.parametrize(("steps", "num_exact"), [(300, 0), (1000, 2)])
def test_a_slow_link_is_tried_with_exact_gradients_only_if_that_costs_under_two_percent(steps, num_exact):
    job = Job([Node(link=3)]).run(steps)
    assert job.exchanges.count(EXACT) == num_exact
    assert job.seconds < 1.02 * 0.5 * steps


def test_nodes_that_join_one_after_another_do_not_each_cause_a_costly_trial():
    others = [Node(link=0.8, first_step=step) for step in (0, 50, 100)]
    assert Job(others).run(2000).exchanges[:150].count(EXACT) == 2


def test_a_job_that_could_save_only_seconds_stays_exact():
    assert set(Job([Node(link=0.1)], SMALL).run(40).exchanges) == {EXACT}


def test_small_gradients_on_a_fast_link_are_always_exact():
    assert set(Job([Node(link=0.01)], SMALL, jitter=0.1, update=0.2).run(300).exchanges) == {EXACT}


@pytest.mark.parametrize("main", [{"local_samples": 100}, {"free_memory": LARGE}])
def test_own_data_or_little_memory_blocks(main):
    assert Job([Node(link=1)], main=main).run(50).exchanges[-1] == BLOCKING


@pytest.mark.parametrize("main", [{"local_samples": 100}, {"max_share": BATCH // 2}])
def test_a_node_that_is_needed_never_stands_by(main):
    assert set(Job([Node(link=100)], main=main).run(50).sizes) == {2}


@pytest.mark.parametrize("first_step", [0, 20])
def test_a_large_model_never_crosses_a_thin_link_in_full(first_step):
    job = Job([Node(link=300, first_step=first_step)]).run(100)
    assert EXACT not in job.exchanges
    assert job.sizes.count(2) <= 3


@pytest.mark.parametrize("first_step", [0, 20])
@pytest.mark.parametrize("slowdown", [1.5, 2, 2.8, 3, 4])
def test_a_slower_node_that_helps_stays(slowdown, first_step):
    job = Job([Node(slowdown=slowdown, link=0.01, first_step=first_step)]).run(200)
    assert set(job.sizes[first_step:]) == {2}


@pytest.mark.parametrize("node", [Node(link=8), Node(link=60), Node(slowdown=10, link=7.5)])
def test_retries_cost_at_most_two_percent(node):
    first = Job([node]).run(100)
    assert first.sizes[30:] == [1] * 70
    job = Job([node]).run(30_000)
    assert job.sizes[100:].count(2) > 0
    assert job.seconds - first.seconds <= 1.02 * 29_900


def test_a_link_that_is_slow_for_a_few_steps_costs_no_node():
    job = Job([Node(link=0.01)], slow_steps=range(100, 105)).run(500)
    assert set(job.sizes) == {2} and job.exchanges[-1] == EXACT


def test_only_the_node_that_slows_the_job_stands_by():
    job = Job([Node(link=1), Node(link=6, first_step=20)]).run(300)
    assert job.sizes[40:] == [2] * 260
    assert job.seconds < 0.6 * 300


def test_a_node_returns_at_once_if_the_main_node_is_slower_alone_than_its_speed_suggested():
    job = Job([Node(link=0.01)], update=1.0).run(100)
    assert job.sizes[-70:] == [2] * 70


def test_a_main_node_that_is_no_faster_with_half_the_batch_ends_up_alone():
    job = Job([Node(link=12)], is_launch_bound=True).run(3000)
    assert job.seconds < 1.03 * 3000


def test_a_trial_of_the_main_node_alone_ends_soon_if_the_other_helps():
    job = Job([Node(link=6)]).run(3000)
    assert 0 < job.sizes.count(1) < 10 and job.seconds < 1.02 * 0.8 * 3000


def test_the_hint_is_given_once_and_only_if_local_steps_would_help(caplog):
    Job([Node(link=3)]).run(1000)
    assert "local_sgd" not in caplog.text
    Job([Node(link=20)]).run(10_000)
    assert caplog.text.count("local_sgd:period=") == 1
