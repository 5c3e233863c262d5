"""Which deaths a run goes on after, and runs of local updates that do; others are in tests/strategies."""

import pickle
import signal

import pytest

from geartrain.common.errors import RankFailed
from geartrain.engines.launch.outcome import Outcome
from geartrain.engines.launch.rank_process import Ending, Job, ending_path, make_steps, read_endings, read_steps
from geartrain.engines.launch.supervisor import may_be_lost
from geartrain.engines.real.engine import RealEngine
from geartrain.perf.cluster.load import load_cluster
from geartrain.perf.trace.log import RankLog
from geartrain.strategies import parse
from geartrain.training.trainer import Training
from tests.strategies.mortal import Mortal

ROLES = ("worker", "worker", "server")


@pytest.fixture
def job(tmp_path):
    make_steps(str(tmp_path), 3)
    return Job(str(tmp_path), ROLES, 0.0, {}, b"")


def in_steps(job, steps):
    data = b"".join(step.to_bytes(8, "little", signed=True) for step in steps)
    (ending_path(job.folder, 0).parent / "steps").write_bytes(data)
    assert read_steps(job.folder) == steps


def leaves(job, rank, **word):
    ending_path(job.folder, rank).write_bytes(pickle.dumps(Ending(log=RankLog(rank, ROLES[rank]), **word)))


def test_a_worker_in_a_step_may_be_lost_and_nobody_else(job):
    outcome = Outcome(ROLES)
    in_steps(job, [3, 2, 5])
    assert may_be_lost(job, 1, outcome)
    assert not may_be_lost(job, 2, outcome)  # a service
    outcome.lost[0] = -9
    assert not may_be_lost(job, 1, outcome)  # the last worker


def test_a_worker_that_has_not_begun_may_not_be_lost(job):
    in_steps(job, [3, -1, 5])
    assert not may_be_lost(job, 1, Outcome(ROLES))


def test_what_a_rank_says_of_its_end_counts(job):
    in_steps(job, [3, 2, 5])
    leaves(job, 1, how="stopped", signal=signal.SIGTERM)
    assert may_be_lost(job, 1, Outcome(ROLES))
    leaves(job, 1, how="stopped", signal=signal.SIGINT)
    assert not may_be_lost(job, 1, Outcome(ROLES))
    leaves(job, 1, how="raised")
    assert not may_be_lost(job, 1, Outcome(ROLES))


def test_the_record_says_who_was_lost_and_a_silent_rank_is_still_an_error(job):
    in_steps(job, [3, 2, 5])
    leaves(job, 0, how="returned", result=1)
    leaves(job, 2, how="returned", result=2)
    outcome = Outcome(ROLES, endings=read_endings(job.folder, 3), steps=read_steps(job.folder), lost={1: -9})
    record = outcome.record()
    assert record.lost == {1: "was killed by SIGKILL in step 2"} and record.results == [1, None, 2]
    outcome.removed = {1: "has made no progress for 8 s"}
    assert outcome.record().lost == {1: "has made no progress for 8 s in step 2"}
    with pytest.raises(RankFailed, match="rank 1"):
        Outcome(ROLES, endings=outcome.endings, steps=outcome.steps).record()


@pytest.mark.multi
@pytest.mark.parametrize("text", ["local_sgd:period=2", "diloco:period=2"])
def test_three_of_four_average_on_when_one_is_killed(text):
    """Gloo tells only the neighbours of a dead rank; of four, one is none."""
    main = Training(strategy=parse(text), task=Mortal(), steps=12, batch=16)
    record = RealEngine(patience=60).run(main, load_cluster("ethernet-1g"), workers=4)
    assert record.lost == {1: "was killed by SIGKILL in step 5"} and record.interrupted is None
    assert [len(record.results[rank]["losses"]) for rank in (0, 2, 3)] == [12, 12, 12]
