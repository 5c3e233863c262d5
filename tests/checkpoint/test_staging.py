"""The copy from which a checkpoint is written in the background needs no memory."""

import os

import psutil
import pytest
import torch

import geartrain as gt
from geartrain.checkpoint import staging
from geartrain.checkpoint.staging import stage_state
from geartrain.checkpoint.writer import CheckpointWriter


def without_nameless_files(monkeypatch):
    monkeypatch.setattr(os, "O_TMPFILE", os.O_DIRECTORY)  # which fails for writing, as on a network file system


@pytest.mark.parametrize("is_local", [True, False])
def test_the_copy_keeps_its_values_and_leaves_no_file(is_local, tmp_path, monkeypatch):
    if not is_local:
        without_nameless_files(monkeypatch)
    matrix = torch.randn(301, 203)
    state = {"weights": [matrix, matrix.T.bfloat16(), matrix > 0], "small": torch.ones(2), "step": 3}
    expected = {"weights": [tensor.clone() for tensor in state["weights"]], "small": torch.ones(2), "step": 3}
    copy = stage_state(state, tmp_path)
    for tensor in (*state["weights"], state["small"]):
        tensor.zero_()
    torch.testing.assert_close(copy, expected, rtol=0, atol=0)
    assert list(tmp_path.iterdir()) == []


def test_a_copy_on_a_local_disk_is_not_resident(tmp_path):
    state = [torch.ones(2**20)] * 32
    before = psutil.Process().memory_info().rss
    copy = stage_state(state, tmp_path)
    assert psutil.Process().memory_info().rss - before < sum(tensor.nbytes for tensor in copy) / 4


def test_without_room_for_a_copy_the_training_waits_for_its_checkpoint(tmp_path, monkeypatch):
    without_nameless_files(monkeypatch)
    monkeypatch.setattr(staging, "available_memory_bytes", lambda: -1)
    monkeypatch.setattr(CheckpointWriter, "start", None)
    options = {"batch": 8, "checkpoint_every": 1, "resume": True, "evaluate": False}
    expected = gt.train("digits", steps=3, out=tmp_path / "whole", **options).quality.losses
    gt.train("digits", steps=2, out=tmp_path / "resumed", **options)
    assert gt.train("digits", steps=3, out=tmp_path / "resumed", **options).quality.losses == expected
