"""The decisions of a fixed job, in virtual time."""

import math

import pytest

from geartrain.elastic.heartbeat import SILENCE_SECONDS
from geartrain.elastic.presence import MachineDescription, MachineReport, RanksExit, RanksReport
from geartrain.pool.fixed.messages import JobMachine, RankAssignment
from geartrain.pool.fixed.supervisor import MAX_KILLS, RETURN_SECONDS, JobSupervisor


class Job:
    def __init__(self, *names, kind="training", nodes=None, min_nodes=1):
        self.now = 0.0
        self.supervisor = JobSupervisor(
            JobMachine(id="m", user="owner", name="main", workers=1), kind, nodes, min_nodes, 0
        )
        self.reports = {}
        for name in names:
            self.report(name)

    def report(self, name, memory=None, state="idle", can_launch=False, **ranks):
        ranks = RanksReport(**{"id": name, "is_ready": True, **ranks})
        description = MachineDescription(memory=memory)
        self.reports[name] = MachineReport(state=state, can_launch=can_launch, ranks=ranks, description=description)

    def exit(self, name, code):
        self.report(name, last_exit=RanksExit(attempt_id=self.supervisor.attempt.id, code=code, error="oops"))

    def wait(self, seconds=0.1):
        self.now += seconds
        for name, report in self.reports.items():
            self.supervisor.hear(name, name, report, self.now)

    def start(self, after=1.0):
        self.wait(after)
        attempt = self.supervisor.start_attempt(self.now)
        return attempt and [machine.name for machine in attempt.machines]

    def loss(self, after=0.1, listening=math.inf):
        self.wait(after)
        loss = self.supervisor.find_loss(self.now, listening)
        if loss:
            self.supervisor.note_loss(self.now)
        return loss


def test_default_is_all_that_are_online_once_they_are_ready():
    job = Job("a")
    job.report("b", is_ready=False)
    job.report("full", state="failed", is_ready=False)
    assert job.start() is None
    job.report("b")
    assert job.start() == ["main", "a", "b"]
    assert Job().start() == ["main"]


def test_given_number_is_awaited_and_takes_the_most_memory():
    job = Job("a", nodes=3)
    assert job.start(100) is None
    assert job.supervisor.num_missing(job.now) == 1
    job.report("b", memory=2)
    job.report("c", memory=4)
    assert job.start() == ["main", "c", "b"]


def test_program_takes_only_machines_that_may_launch_and_never_fewer():
    job = Job("a", kind="program", nodes=2)
    assert job.start() is None
    assert job.supervisor.left_out(job.now) == ["a"]
    job.report("b", can_launch=True)
    assert job.start() == ["main", "b"]
    del job.reports["b"]
    assert job.loss(SILENCE_SECONDS + 1)
    assert job.start(100) is None
    assert not job.supervisor.lacks_only_left_out(job.now)  # the lost machine may return


@pytest.mark.parametrize(("nodes", "is_refused"), [(2, False), (3, True), (4, False)])
def test_program_is_refused_if_only_the_right_to_launch_is_missing(nodes, is_refused):
    job = Job("guest", kind="program", nodes=nodes)
    job.report("retrying", state="failed", can_launch=True)
    job.wait()
    assert job.supervisor.lacks_only_left_out(job.now) == is_refused


def test_finished_machine_is_not_lost_and_an_error_is_no_loss():
    job = Job("a", "b")
    job.start()
    job.exit("a", 0)
    job.wait()
    del job.reports["a"]
    assert job.loss(100) is None
    assert job.supervisor.find_failure() is None
    job.exit("b", 1)
    assert job.loss() is None
    assert job.supervisor.find_failure() == "b failed: oops"


def test_own_outage_is_not_the_silence_of_others():
    job = Job("a")
    job.start()
    del job.reports["a"]
    assert job.loss(100, listening=1) is None
    assert job.loss() == "a does not answer"


def test_machine_that_returns_in_time_keeps_its_rank():
    job = Job("a", "b")
    job.start()
    job.report("a", id="anew", is_ready=False)
    job.report("large", memory=9)
    assert job.loss() == "a has left"
    job.report("a", id="anew")
    assert job.start() == ["main", "a", "b"]
    assert job.supervisor.attempt.number == 1


@pytest.mark.parametrize("nodes", [None, 3])
def test_job_continues_on_fewer_unless_its_ranks_refuse(nodes):
    job = Job("a", "b", nodes=nodes)
    job.start()
    assert not job.supervisor.note_refusal()  # with all machines, that is the user's error
    del job.reports["a"]
    assert job.loss(SILENCE_SECONDS + 1)
    assert job.start(RETURN_SECONDS - 1) is None
    assert job.start(1) == ["main", "b"]
    assert job.supervisor.note_refusal()
    assert job.start(100) is None
    job.report("c")
    assert job.start() == ["main", "b", "c"]


def test_rank_that_is_always_killed_ends_the_job():
    job = Job("a")
    for _ in range(MAX_KILLS - 1):
        assert job.start() == ["main", "a"]
        job.exit("a", 137)
        assert job.loss() == "the process on a was killed"
    job.start()
    job.exit("a", 137)
    assert job.loss() is None
    assert job.supervisor.find_failure()


def test_ranks_are_numbered_by_machine(tmp_path):
    job = Job("a")
    job.report("b", workers=2)
    job.start()
    assignment = RankAssignment(kind="training", attempt=job.supervisor.attempt, invite_file=tmp_path)
    names = ("RANK", "LOCAL_RANK", "GROUP_RANK", "WORLD_SIZE")
    assert [[each[name] for name in names] for each in assignment.variables("b")] == [list("2024"), list("3124")]
