"""The decisions of an elastic job's main node, on a model of a job whose speeds and links are known."""

import random
from dataclasses import dataclass, field
from itertools import groupby

import pytest

from geartrain.auto.review import JobReview, Limits
from geartrain.auto.table import CodecRates, Gradients, TableRow
from geartrain.common.job_record import Advice, JobRecord, JobSpec, LinkRate, Member, Report
from geartrain.elastic.admission import Admission, add_member
from geartrain.elastic.record_shares import assign_shares, balance_shares

BATCH = 48
GRADIENT_BYTES = 4 * 10**7
COMPRESSION = {
    TableRow.EXACT: 1,
    TableRow.SIXTEEN_BITS: 2,
    TableRow.EIGHT_BITS: 3.76,
    TableRow.FOUR_BITS: 7.5,
    TableRow.LOOK_AHEAD: 7.5,
}


@dataclass
class Node:
    """`slowdown` is its seconds for the whole batch, and `link` those for exact gradients, as measured at its join."""

    slowdown: float = 1.0
    link: float = 0.001
    first_step: int = 0


@dataclass
class Job:
    """The main node takes 1 s for a batch. A joining node pauses the job for three exact rounds."""

    others: list
    latency: float = 0.002
    codec: float = 0.0  # the seconds of four bits
    update: float = 0.0
    is_launch_bound: bool = False
    slow_steps: range = range(0)
    slow_factor: float = 100
    slow_node: str | None = None  # by default, all links are slow in those steps
    jitter: float = 0.03
    main: dict = field(default_factory=dict)
    seconds: float = 0.0
    rows: list = field(default_factory=list)
    members: list = field(default_factory=list)

    @property
    def sizes(self):
        return [len(names) for names in self.members]

    @property
    def choices(self):
        """The rows that several nodes have used, in order."""
        return [row for row, _ in groupby(row for row, size in zip(self.rows, self.sizes, strict=True) if size > 1)]

    def limits(self):
        gradients = Gradients(num_values=GRADIENT_BYTES // 4, num_bytes=GRADIENT_BYTES)
        rates = CodecRates(seconds_per_value={4: self.codec / gradients.num_values})
        return Limits(gradients=gradients, codec_rates=lambda: rates, allows_rounding=True, allows_look_ahead=True)

    def run(self, steps):
        noise = random.Random(0)
        nodes = {"main": Node(link=0), **{f"node{index}": node for index, node in enumerate(self.others)}}
        limits = self.limits()
        spec = JobSpec(strategy="ddp", batch=BATCH, steps=steps)
        main = Member(id="main", name="main", needs_share=True, **self.main)
        record = assign_shares(JobRecord(main_id="main", spec=spec, round_id="a", state_id="a", members=(main,)))
        review = JobReview()
        admission = Admission(min_nodes=1)
        exchange = review.review(record, TableRow.EXACT.exchange(0), limits).exchange
        lead = 0.0  # by which a step begins before the previous commit
        for step in range(steps):
            for name, node in nodes.items():
                is_due = step >= node.first_step and admission.is_standby_over(name, self.seconds)
                if record.member(name) is None and is_due:
                    pause = 3 * node.link if step else 0.0
                    self.seconds += pause
                    admission.note_pause(name, pause)
                    link = LinkRate(bytes_per_second=GRADIENT_BYTES / node.link, round_trip=self.latency / 1.5)
                    record = assign_shares(add_member(record, Member(id=name, name=name, link=link), self.seconds))
                    exchange = review.review(record, exchange, limits).exchange
            review.begin_step(step, exchange, self.seconds - lead)
            row = TableRow.of(exchange)
            self.rows.append(row)
            self.members.append({each.id for each in record.members})

            speeds = {each.id: BATCH / nodes[each.id].slowdown for each in record.members}
            if self.is_launch_bound:  # any share takes as long as the whole batch
                speeds = {each.id: len(each.share) for each in record.members}
            factor = noise.uniform(1 - self.jitter, 1 + self.jitter)
            reports = {
                each.id: Report(samples=len(each.share), compute_seconds=factor * len(each.share) / speeds[each.id])
                for each in record.members
            }
            compute = max(report.compute_seconds for report in reports.values())
            count = len(speeds)
            links = {name: nodes[name].link for name in speeds}
            for name in links:
                links[name] *= self.slow_factor if step in self.slow_steps and self.slow_node in (None, name) else 1
            link = 2 * (count - 1) / count * max(links.values()) / COMPRESSION[row]
            if row is not TableRow.LOOK_AHEAD:  # most buckets travel during backward
                link = max(link / 10, link - 0.6 * compute)
            if count > 1:
                link += self.latency
                compute += self.codec if row.bits == 4 else 0.0
            is_late = row is TableRow.LOOK_AHEAD and link >= compute
            # A hidden round is committed during the next step.
            commit = self.seconds + (link if is_late else compute + link)
            self.seconds = (
                self.seconds + compute if row is TableRow.LOOK_AHEAD and not is_late else commit
            ) + self.update
            lead = link if is_late else 0.0

            rates = {name: GRADIENT_BYTES / seconds for name, seconds in links.items() if seconds}
            members = tuple(
                each.replace(speed=speeds[each.id], recent_rate=rates.get(each.id)) for each in record.members
            )
            record = record.replace(members=members, step=step + 1, time=commit, reports=reports)
            record = balance_shares(record.at_step(step + 1))
            decision = review.review(record, exchange, limits)
            exchange = decision.exchange or exchange
            advice = Advice(standby=decision.standby, trial_seconds=decision.trial_seconds, recalled=decision.recalled)
            admission.follow_advice(record, advice, self.seconds)
            for name in decision.standby:
                record = assign_shares(record.without(name))
        return self


@pytest.mark.parametrize(
    ("link", "row", "step"),
    [
        (0.2, TableRow.EXACT, 0.52),
        (0.6, TableRow.SIXTEEN_BITS, 0.53),
        (1.1, TableRow.EIGHT_BITS, 0.53),
        (2, TableRow.FOUR_BITS, 0.53),
        (3.7, TableRow.LOOK_AHEAD, 0.5),
        (5, TableRow.LOOK_AHEAD, 0.67),
    ],
)
def test_a_node_that_joins_gets_its_row_of_the_table_at_once(link, row, step):
    job = Job([Node(link=link, first_step=70)]).run(1000)
    assert job.choices == [row]
    assert job.seconds == pytest.approx(70 + 930 * step, rel=0.05)


@pytest.mark.parametrize(
    ("link", "choices"),
    [
        (0.2, [TableRow.EXACT]),
        (0.6, [TableRow.EXACT, TableRow.SIXTEEN_BITS]),
        (2, [TableRow.FOUR_BITS]),
        (5.5, [TableRow.FOUR_BITS, TableRow.LOOK_AHEAD]),
    ],
)
def test_nodes_that_start_together_are_exact_unless_their_link_rules_that_out(link, choices):
    job = Job([Node(link=link)]).run(300)
    assert job.choices == choices and set(job.sizes) == {2}


def test_look_ahead_begins_after_the_first_steps():
    assert Job([Node(link=3.7)]).run(300).rows.index(TableRow.LOOK_AHEAD) == 60


def test_a_slow_codec_is_avoided():
    assert Job([Node(link=2)], codec=0.4).run(300).rows[-1] is TableRow.EIGHT_BITS


@pytest.mark.parametrize("link", [0.1, 0.3, 0.35, 0.4, 0.7, 1.3, 2.6, 3])
def test_noise_does_not_change_the_row_back_and_forth(link):
    rows = Job([Node(link=link)], jitter=0.3).run(1000).rows[5:]
    assert rows == sorted(rows)


def test_a_link_that_becomes_slow_for_good_gets_fewer_bits_in_one_change():
    job = Job([Node(link=0.2)], slow_steps=range(100, 500), slow_factor=10).run(500)
    assert job.choices == [TableRow.EXACT, TableRow.FOUR_BITS] and set(job.sizes) == {2}


def test_a_link_that_is_slow_for_a_few_steps_changes_nothing():
    job = Job([Node(link=0.02)], slow_steps=range(100, 105)).run(500)
    assert set(job.sizes) == {2} and job.choices == [TableRow.EXACT]


def test_a_link_that_collapses_is_not_endured_for_twenty_steps():
    job = Job([Node(link=0.2)], slow_steps=range(100, 500), slow_factor=1000).run(130)
    assert job.sizes[100:].count(2) <= 8


@pytest.mark.parametrize(("link", "nodes", "step"), [(1, 4, 0.25), (5, 2, 0.67), (9, 1, 1)])
def test_of_nodes_that_start_together_it_keeps_as_many_as_help(link, nodes, step):
    job = Job([Node(link=link)] * 3).run(1000)
    assert job.sizes.count(nodes) > 880
    assert job.seconds == pytest.approx(1000 * step, rel=0.08)


@pytest.mark.parametrize("first_step", [0, 20])
def test_only_the_node_with_the_slow_link_stands_by(first_step):
    job = Job([Node(link=6, slowdown=0.9, first_step=first_step), Node(link=1)]).run(300)
    assert all(names == {"main", "node1"} for names in job.members[45:])
    assert job.seconds < 0.65 * 300


@pytest.mark.parametrize("slow_node", ["node0", "node1"])
@pytest.mark.parametrize("first_step", [0, 40])
def test_a_link_that_stalls_takes_no_other_node_to_standby(slow_node, first_step):
    others = [Node(link=0.1), Node(link=0.1, first_step=first_step)]
    job = Job(others, slow_steps=range(100, 200), slow_factor=1000, slow_node=slow_node).run(200)
    assert set(job.sizes[100:]) == {2, 3} and job.members[-1] == {"main", "node0", "node1"} - {slow_node}


def test_a_job_that_could_save_only_seconds_stays_exact():
    assert Job([Node(link=0.5)]).run(25).choices == [TableRow.EXACT]


@pytest.mark.parametrize("main", [{"local_samples": 100}, {"free_memory": GRADIENT_BYTES}])
def test_own_data_or_little_memory_blocks(main):
    assert Job([Node(link=3.7)], main=main).run(100).rows[-1] is TableRow.FOUR_BITS


@pytest.mark.parametrize("main", [{"local_samples": 100}, {"max_share": BATCH // 2}])
def test_a_node_that_is_needed_never_stands_by(main):
    assert set(Job([Node(link=100)], main=main).run(50).sizes) == {2}


@pytest.mark.parametrize("first_step", [0, 20])
def test_a_hopeless_link_is_left_at_once_and_never_carries_exact_gradients(first_step):
    job = Job([Node(link=300, first_step=first_step)]).run(100)
    assert job.choices == [TableRow.FOUR_BITS] and job.sizes.count(2) <= 3


@pytest.mark.parametrize("first_step", [0, 20])
@pytest.mark.parametrize("slowdown", [1.5, 2, 2.8, 3.5, 4])
def test_a_slower_node_that_helps_stays(slowdown, first_step):
    job = Job([Node(slowdown=slowdown, link=0.01, first_step=first_step)]).run(200)
    assert set(job.sizes[first_step:]) == {2}


def test_long_samples_are_not_mistaken_for_a_slow_link():
    job = Job([Node(link=0.01)], jitter=0.9).run(1000)
    assert set(job.sizes) == {2} and job.choices == [TableRow.EXACT]


@pytest.mark.parametrize("node", [Node(link=8), Node(link=60), Node(slowdown=10, link=7.5)])
def test_retries_cost_at_most_two_percent(node):
    first = Job([node]).run(100)
    assert first.sizes[30:] == [1] * 70
    job = Job([node]).run(10_000)
    assert job.seconds - first.seconds <= 1.02 * 9_900


def test_a_node_that_did_not_help_is_tried_again():
    assert Job([Node(link=8)]).run(5_000).sizes[100:].count(2) > 0


@pytest.mark.parametrize(("slow_steps", "returns"), [(range(100, 200), 1), (range(100, 9000), 0)])
def test_a_return_from_standby_gets_a_line_only_if_the_node_stays(slow_steps, returns, caplog):
    caplog.set_level("WARNING", "geartrain")  # only `--verbose` shows the trials
    job = Job([Node(link=0.3)], slow_steps=slow_steps, slow_factor=50).run(5000)
    assert 2 in job.sizes[200:]
    assert caplog.text.count("stand by until they help") == 1
    assert caplog.text.count("Back from standby: node0") == returns


def test_a_node_returns_at_once_if_the_main_node_is_slower_alone_than_its_speed_suggested():
    job = Job([Node(link=0.01)], update=1.0).run(100)
    assert job.sizes[-70:] == [2] * 70


def test_a_main_node_that_is_no_faster_with_half_the_batch_ends_up_alone():
    job = Job([Node(link=12)], is_launch_bound=True).run(3000)
    assert job.seconds < 1.03 * 3000


def test_the_main_node_is_timed_alone_only_briefly_if_the_other_helps():
    job = Job([Node(link=6)]).run(3000)
    assert 0 < job.sizes.count(1) < 10 and job.seconds < 1.03 * 0.8 * 3000


def test_the_hint_is_given_once_and_only_if_the_link_is_full(caplog):
    Job([Node(link=3)], codec=0.3).run(300)
    assert "local_sgd" not in caplog.text
    Job([Node(link=20)]).run(3_000)
    assert caplog.text.count("local_sgd:period=") == 1
