"""Tests of copying, writing and reading a rank's state."""

from collections import deque

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from geartrain.checkpoint import serialization
from geartrain.checkpoint.serialization import (
    RebuiltTensor,
    SharedTensor,
    copy_state,
    read_state,
    report_invalid_state,
    write_state,
)
from geartrain.common.errors import ConfigurationError, TaskError


def test_copy_does_not_change_with_the_state():
    tensor = torch.ones(1, requires_grad=True)
    array = np.ones(1)
    state = {"list": [tensor], "tuple": (array, "text"), "queue": deque([tensor], 3), "set": {1}}
    copied = copy_state(state)
    tensor.data.zero_()
    array.fill(0)
    for name in ("list", "queue", "set"):
        state[name].clear()
    assert copied == {"list": [1], "tuple": (1, "text"), "queue": deque([1]), "set": {1}}
    assert copied["queue"].maxlen == 3
    assert not copied["list"][0].requires_grad


def test_tied_tensors_views_arrays_and_placeholders_are_read_back(folder):
    matrix = torch.arange(4.0).view(2, 2)
    tensors = {
        "row": matrix[1],
        "matrix": matrix,
        "tied": matrix,
        "transposed": matrix.T,
        "conjugate": torch.tensor([1j]).conj(),
        "sparse": matrix.to_sparse(),
    }
    others = [SharedTensor(), SharedTensor(torch.ones(1)), RebuiltTensor("digest"), np.float32(0.5), np.bool_(True)]
    write_state(folder, {"tensors": tensors, "others": others})
    state = read_state(folder)
    torch.testing.assert_close(state["tensors"], tensors, rtol=0, atol=0)
    assert state["others"] == others
    assert list(map(type, state["others"])) == list(map(type, others))


def test_files_are_on_the_disk_and_have_ordinary_permissions(tmp_path, synced_files):
    write_state(tmp_path, {"tensor": torch.ones(1)})
    first, second = (path.stat() for path in tmp_path.iterdir())
    assert synced_files == {first.st_ino: first.st_size, second.st_ino: second.st_size}
    assert first.st_mode == second.st_mode


def test_array_of_text_is_rejected(tmp_path):
    with pytest.raises(ConfigurationError):
        write_state(tmp_path, {"names": np.array(["a"])})


def test_safetensors_reads_tensors_of_every_layout_and_type(tmp_path, monkeypatch):
    monkeypatch.setattr(serialization, "_CHUNK_BYTES", 16)
    matrix = torch.arange(35.0).view(5, 7)
    tensors = [matrix, matrix.T, matrix[2, 3], matrix[1:2, 4], matrix[:, 1], matrix[:0], matrix[0, 0].expand(9)]
    tensors += [matrix.to(dtype) for dtype in (torch.bool, torch.uint8, torch.bfloat16, torch.int64)]
    tensors.append(torch.complex(matrix, matrix).conj())
    write_state(tmp_path, {"tensors": tensors})
    saved = load_file(tmp_path / "state.safetensors")
    torch.testing.assert_close([saved[str(index)] for index in range(len(tensors))], tensors, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("name", "content"),
    [("state.json", None), ("state.json", b"[]"), ("state.safetensors", None), ("state.safetensors", b"")],
)
def test_missing_or_damaged_file_is_a_configuration_error(name, content, tmp_path):
    write_state(tmp_path, {})
    (tmp_path / name).unlink()
    if content is not None:
        (tmp_path / name).write_bytes(content)
    with pytest.raises(ConfigurationError):
        read_state(tmp_path)


@pytest.mark.parametrize(
    ("raised", "reported"),
    [(KeyError, ConfigurationError), (TaskError, TaskError), (torch.OutOfMemoryError, torch.OutOfMemoryError)],
)
def test_only_unexplained_errors_are_blamed_on_the_state(raised, reported, tmp_path):
    with pytest.raises(reported, match="momentum") as caught, report_invalid_state(tmp_path):
        raise raised("momentum")
    assert caught.type is reported
