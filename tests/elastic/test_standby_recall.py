"""When a member is lost, the nodes on standby return at once. Each job is compared with a twin that loses nobody."""

from unittest import mock

import pytest

from geartrain.common.job_record import Advice
from geartrain.elastic.admission import DownloadEstimate
from tests.elastic.simulated_job import SimulatedJob

SAMPLE_SECONDS = 0.1
SECONDS_TO_RETURN = 10

LOSSES = {
    "killed": lambda node: node.kill(),
    "leaves": lambda node: setattr(node, "is_leaving", True),
    "raises": lambda node: setattr(node, "error", OSError("the sample cannot be read")),
    "disconnected": lambda node: node.disconnect(1000),
    "hangs": lambda node: node.hang(1000),
}


def start_spare(job, reason):
    """Return a new node, once it stands by for this reason."""
    spare = job.start(sample_seconds=lambda: 3.0 if reason == "slow" else SAMPLE_SECONDS)
    if reason == "costly":
        job.run_until(lambda: job.record.joiner(spare.id))
        job.main.protocol.review_download(DownloadEstimate(node_id=spare.id, seconds=10, exchange_seconds=100))
    else:
        job.run_until(lambda: spare.shares)
    if reason == "unhelpful":
        advice = Advice(standby=(spare.id,), trial_seconds=10)
        with mock.patch.object(job.main.protocol, "_review", lambda record: advice):
            job.run_until(lambda: spare.id in job.record.standby)
    if reason == "late":
        spare.hang(1000)
    job.run_until(lambda: job.record.standby.get(spare.id) == reason and not job.record.member(spare.id))
    spare.hang(0)
    return spare


def start_job(reasons, looks_ahead):
    """Return a job of two members, the second of them, and a node on standby for each reason."""
    job = SimulatedJob(looks_ahead=looks_ahead)
    job.start_main(sample_seconds=lambda: SAMPLE_SECONDS)
    member = job.start(sample_seconds=lambda: SAMPLE_SECONDS)
    job.run_until(lambda: len(member.model) >= 4)
    return job, member, [start_spare(job, reason) for reason in reasons]


def have_the_model(job, nodes, step):
    return all(job.record.member(node.id) and node.model[:step] == job.main.model[:step] for node in nodes)


@pytest.mark.parametrize("looks_ahead", [False, True])
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("reasons", ["slow", "unhelpful", "costly", "unhelpful costly slow"])
def test_nodes_on_standby_return_when_a_member_is_lost(reasons, loss, looks_ahead):
    job, member, spares = start_job(reasons.split(), looks_ahead)
    LOSSES[loss](member)
    job.run_until(lambda: not job.record.member(member.id))
    step = job.record.step
    job.run_until(lambda: have_the_model(job, spares, step), limit=SECONDS_TO_RETURN)

    twin, _, waiting = start_job(reasons.split(), looks_ahead)
    twin.run_until(lambda: twin.now >= job.now or len(twin.record.standby) < len(waiting))
    assert len(twin.record.standby) == len(waiting)


@pytest.mark.parametrize("looks_ahead", [False, True])
def test_a_late_node_waits_for_its_backoff_even_then(looks_ahead):
    job, member, [late] = start_job(["late"], looks_ahead)
    member.kill()
    job.run_until(lambda: not job.record.member(member.id))
    step = job.record.step
    assert job.run_until(lambda: have_the_model(job, [late], step)) > SECONDS_TO_RETURN


@pytest.mark.parametrize("looks_ahead", [False, True])
@pytest.mark.parametrize(("factor", "seconds"), [(15, 20), (18, 1), (25, 1)])
def test_a_node_that_has_stalled_is_back_within_a_minute_and_alone_in_its_standby(factor, seconds, looks_ahead):
    job = SimulatedJob(looks_ahead=looks_ahead)
    job.start_main(sample_seconds=lambda: 2 * SAMPLE_SECONDS)
    healthy = job.start(sample_seconds=lambda: 2 * SAMPLE_SECONDS)
    stall_end = [0.0]
    stalling = job.start(sample_seconds=lambda: 2 * SAMPLE_SECONDS * (factor if job.now < stall_end[0] else 1))
    job.run_until(lambda: len(stalling.model) >= 30)
    stall_end[0] = job.now + 1000
    job.run_until(lambda: stalling.id in job.record.standby)
    stall_end[0] = job.now + seconds

    def is_back():
        assert healthy.id not in job.record.standby
        member = job.record.member(stalling.id)
        return member and stalling.id not in job.record.standby and job.record.mean_share(member) == 8

    job.run_until(is_back, limit=60)
