"""Tests of checkpoints that real processes write while they train on."""

import os
import signal
import time
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch

from geartrain.checkpoint import writer
from geartrain.checkpoint.files import latest_checkpoint, list_checkpoints
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.common.errors import OutputError, RankFailed
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import real_engine
from tests.conformance.tasks import CurveFitTask

pytestmark = [pytest.mark.multi, pytest.mark.extended]

CLUSTER = load_cluster("ethernet-10g")
STEPS = 8
EVERY = 3


class InterferingTask(CurveFitTask):
    """Holds back each checkpoint until training is two steps further, and injects a fault into the second one."""

    def arm(self, rank, fault):
        state = vars(self)
        state.update(steps=0)
        write = writer.CheckpointWriter._write_rank_files
        begin = writer.CheckpointWriter._begin

        def begin_late(self, checkpoint, snapshot):
            while state["steps"] < snapshot.steps + 2:  # a blocking write would wait here forever
                time.sleep(0.01)
            begin(self, checkpoint, snapshot)

        def write_or_fail(self, checkpoint, snapshot, rank_state):
            if rank == 1 and snapshot.steps == 2 * EVERY and fault == "full disk":
                raise OutputError("No space left on device")
            if rank == 1 and snapshot.steps == 2 * EVERY and fault == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            return write(self, checkpoint, snapshot, rank_state)

        writer.CheckpointWriter._begin = begin_late
        writer.CheckpointWriter._write_rank_files = write_or_fail

    def batch_loss(self, model, batch):
        if "steps" in vars(self) and torch.is_grad_enabled():
            vars(self)["steps"] += 1
        return super().batch_loss(model, batch)


@dataclass(frozen=True)
class Interfere:
    trainer: Trainer
    fault: str | None

    def __call__(self, ctx):
        self.trainer.task.arm(ctx.rank, self.fault)
        return self.trainer(ctx)


def make_trainer(strategy: str, folder: Path) -> Trainer:
    config = CheckpointConfig(folder=folder, every=EVERY, background=True)
    return Trainer(strategy=parse(strategy), task=InterferingTask(), steps=STEPS, batch=8, checkpoints=config)


def run(trainer, fault=None):
    services = tuple(trainer.services(2))
    return real_engine().run(Interfere(trainer, fault), CLUSTER, workers=2, services=services)


@pytest.mark.parametrize("strategy", ["local_sgd:period=4", "parameter_server"])
def test_a_checkpoint_has_the_state_of_its_step_although_training_went_on(strategy, tmp_path):
    trainer = make_trainer(strategy, tmp_path)
    whole = run(trainer)
    checkpoints = list_checkpoints(tmp_path)
    assert [path.name for path in checkpoints] == ["step-00000003", "step-00000006"]
    resumed = replace(trainer, checkpoints=CheckpointConfig(folder=tmp_path, resume=checkpoints[0]))
    rest = SimulatedEngine().run(resumed, CLUSTER, workers=2, services=tuple(trainer.services(2)))
    assert [result.losses for result in rest.results[:2]] == [result.losses for result in whole.results[:2]]


@pytest.mark.parametrize(("fault", "error"), [("full disk", OutputError), ("killed", RankFailed)])
def test_a_failed_write_ends_the_run_and_keeps_the_previous_checkpoint(fault, error, tmp_path):
    with pytest.raises(error):
        run(make_trainer("ddp", tmp_path), fault)
    assert latest_checkpoint(tmp_path).name == "step-00000003"
