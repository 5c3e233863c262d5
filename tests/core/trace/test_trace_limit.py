"""Tests that the log of a long training leaves memory, and that its trace ends without changing the results."""

import errno
import gc
import json
import os
import tempfile
import warnings
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.checkpoint.files import latest_checkpoint, read_checkpoint_metadata, read_saved_logs
from geartrain.core.trace.rank_log import BlockedInterval, CommOp, RankLog, StepLogEntry
from geartrain.core.trace.trace_limit import traced_part
from geartrain.runtime.launch.log_spill import LogSpill
from geartrain.simulator.runs.arguments import resolve_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies.registry import parse
from geartrain.trainer.loop.trainer import Trainer


def test_a_full_disk_keeps_no_step_from_a_checkpoint(monkeypatch):
    def fail(*args):
        raise OSError(errno.ENOSPC, "full")

    log = RankLog(0, "worker")
    spill = LogSpill(log, max_entries=10**6)
    for step, pwrite in enumerate([os.pwrite, fail, os.pwrite]):
        monkeypatch.setattr(os, "pwrite", pwrite)
        entry = StepLogEntry(step, step, step + 1)
        log.steps.append(entry)
        spill.write(step + 1, set, between_steps=True)
        assert spill.read_new().steps == [entry]
    assert [entry.step for entry in spill.read_all().steps] == [0, 1, 2]


def test_the_file_is_closed_even_if_the_collector_would_reach_it_first(monkeypatch):
    open_file = tempfile.TemporaryFile
    descriptors = []

    def open_after_a_collection(**options):
        gc.collect(0)  # the spill is now in an older generation than its file
        file = open_file(**options)
        descriptors.append(file.fileno())
        return file

    monkeypatch.setattr(tempfile, "TemporaryFile", open_after_a_collection)
    with warnings.catch_warnings(record=True, action="always") as caught:
        cycle = [LogSpill(RankLog(0, "worker"), max_entries=10)]
        cycle.append(cycle)
        del cycle
        gc.collect()
    assert [str(warning.message) for warning in caught] == []
    with pytest.raises(OSError):
        os.fstat(descriptors[0])


def test_a_spilled_log_reads_back_whole_and_keeps_only_unfinished_entries_in_memory():
    log = RankLog(0, "worker")
    whole = RankLog(0, "worker")
    spill = LogSpill(log, max_entries=10**6)
    for step in range(500):
        done = -1.0 if step == 7 else step + 0.5
        op = CommOp(("world", "c", step), "all_reduce", 8, 1, float(step), "", (0, 1), 8, done)
        for target in (log, whole):
            target.ops.append(op)
            target.blocked.append(BlockedInterval(step, step + 0.5, op.key, ""))
            target.steps.append(StepLogEntry(step, step, step + 0.9, {"loss": 1 / (step + 1)}))
        if spill.is_due():
            spill.write(step + 1.0, set)
        assert len(log.ops) < 30
    assert log.ops[0].key[-1] == 7
    assert spill.read_all() == whole


@pytest.mark.extended
def test_a_long_training_keeps_all_losses_and_measures_only_traced_steps(tmp_path, monkeypatch):
    monkeypatch.setattr("geartrain.trainer.run.execute.MAX_TRACE_ENTRIES", 100)
    task = gt.Task(
        model=lambda: nn.Linear(4, 1),
        train_data=TensorDataset(torch.linspace(-1, 1, 64).view(16, 4)),
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
    )
    result = gt.train(task, workers=2, steps=150, batch=4, out=tmp_path, checkpoint_every=50)
    whole = gt.train(task, workers=2, steps=150, batch=4, engine="simulated")
    assert result.steps == 150
    assert result.quality.losses == pytest.approx(whole.quality.losses, rel=1e-4)
    assert result.traffic.bytes_sent_per_rank == whole.traffic.bytes_sent_per_rank

    rows = [json.loads(line) for line in (tmp_path / "steps.jsonl").read_text().splitlines()]
    assert 10 < len(rows) / 2 < 100
    assert all(row["bytes"] > 0 for row in rows)
    assert any(f"after step {result.timing.timed_steps + 1};" in note for note in result.notes)

    segments = list(read_saved_logs(read_checkpoint_metadata(latest_checkpoint(tmp_path / "checkpoints"))))
    assert [len(logs[0].steps) for logs in segments] == [50, 50, 50]
    assert segments[0][0].ops and not segments[-1][0].ops


@pytest.mark.parametrize("strategy", ["ddp", "parameter_server"])
def test_a_simulated_trace_ends_without_changing_the_run(strategy):
    task = gt.Task(
        model=lambda: nn.Linear(4, 1),
        train_data=TensorDataset(torch.linspace(-1, 1, 64).view(16, 4)),
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
    )
    trainer = Trainer(strategy=parse(strategy), task=task, steps=40, batch=4)
    cluster = resolve_cluster("ethernet-10g", "equal")
    whole, limited = (
        SimulatedEngine().run(main, cluster, workers=2, services=trainer.services(2))
        for main in (trainer, replace(trainer, max_trace_entries=30))
    )
    assert len(limited.logs[0].ops) < 30 < len(whole.logs[0].ops)
    assert limited.logs[0].steps == whole.logs[0].steps
    traced = traced_part(limited).logs[0]
    assert traced.ops == [op for op in whole.logs[0].ops if op.posted <= traced.end]
