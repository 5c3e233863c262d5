"""Checkpoints without a training, written by hand."""

import hashlib
from dataclasses import dataclass

import torch

from geartrain.checkpoint.files import (
    begin_checkpoint,
    checkpoint_path,
    commit_checkpoint,
    list_checkpoints,
    read_checkpoint_metadata,
)
from geartrain.common.storage import write_file
from geartrain.common.stored_formats import CHECKPOINT
from geartrain.common.written_files import record_files
from geartrain.core.trace.incremental_logs import LogSegment, dump_log_segment
from geartrain.core.trace.rank_log import RankLog, StepLogEntry
from geartrain.core.trace.run_files import checksummed_json


@dataclass
class StubStrategy:
    on_resize: str = "own"
    has_layout_independent_state: bool = False
    name: str = "stub"

    def can_resume_from(self, saved):
        return False

    def reshard_state(self, states, rank, num_workers):
        weights = [state["model"]["weight"].item() for state in states]
        return {"weights": weights, "rank": rank, "num_workers": num_workers}


def make_checkpoint(folder, step, *, commit=True, **fields):
    """Write a checkpoint of two workers, each with one small file, and return its path."""
    path = checkpoint_path(folder, step)
    names = ["rank-000/state.json", "rank-001/state.json"]
    begin_checkpoint(path, [path / name for name in names])
    for name in names:
        write_file(path / name, b"{}")
    metadata = {
        "format": CHECKPOINT.version,
        "step": step,
        "run": {"strategy": "ddp", "seed": 0},
        "layout_independent": False,
        "num_workers": 2,
        "num_services": 0,
        "time": float(step),
        "resume_count": 0,
        "ranks": [0, 1],
        "state_checksums": dict.fromkeys(names, sha256(b"{}")),
        "log_checksums": {},
    }
    if commit:
        commit_checkpoint(path, checksummed_json(metadata | fields))
    return path


def make_metadata(folder, step=1, **fields):
    return read_checkpoint_metadata(make_checkpoint(folder, step, **fields))


def make_logs(folder, steps, num_ranks=2):
    """Write a log segment per step and rank, and return the checksums. Rank r has the loss `step + 2 * r`."""
    checksums = {}
    for step in steps:
        for rank in range(num_ranks):
            entry = StepLogEntry(step - 1, step - 1, step, {"loss": step + 2.0 * rank, "drift": -1.0 * step})
            content = dump_log_segment(LogSegment(0, 0.0, RankLog(rank, "worker", steps=[entry]), (), {}))
            path = folder / "log" / f"{step:08d}-{rank:03d}.json"
            write_file(path, content)
            record_files(folder, [path])
            checksums[path.name] = sha256(content)
    return checksums


def sha256(content):
    return hashlib.sha256(content).hexdigest()


def saved_steps(folder):
    return [int(path.name.removeprefix("step-")) for path in list_checkpoints(folder)]


def scalar(value):
    return torch.tensor([float(value)])
