"""Tests that model and optimizer form one standard PyTorch distributed checkpoint, and that reading it is safe."""

import os
import pickle

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from geartrain.common.errors import ConfigurationError
from geartrain.training.checkpoint.dcp import read_model_state
from geartrain.training.checkpoint.files import latest_checkpoint
from tests.conformance.tasks import CurveFitTask
from tests.conformance.test_resume import train

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

LAYOUTS = [
    ("ddp", 2),
    ("fsdp", 3),
    ("single", 1),
    ("fsdp:dp_shard=2", 4),
    ("pipeline", 2),
    ("pipeline", 3),
]


def merged(folder):
    dcp_to_torch_save(latest_checkpoint(folder), folder / "merged.pt")
    return torch.load(folder / "merged.pt")


def train_plain(steps):
    task = CurveFitTask()
    model = task.build_model(0)
    optimizer, batches = task.build_optimizer(model), task.batches(0, 1, 12, 0)
    for _ in range(steps):
        task.compute_loss(model, batches.take()).mean.backward()
        optimizer.step()
        optimizer.zero_grad()
    return model, optimizer


def assert_matches_plain_loop(state, steps):
    model, optimizer = get_state_dict(*train_plain(steps))
    torch.testing.assert_close(state["model"], model)
    torch.testing.assert_close(state["optimizer"]["state"], optimizer["state"])
    assert state["optimizer"]["param_groups"] == optimizer["param_groups"]


@pytest.mark.extended
def test_pytorch_merges_checkpoints_of_a_run_that_changes_layout_at_every_step(tmp_path):
    for steps, (strategy, workers) in enumerate([*LAYOUTS, LAYOUTS[0]], start=1):
        train(strategy, tmp_path, steps, workers=workers, every=1, resume=latest_checkpoint(tmp_path))
        assert_matches_plain_loop(merged(tmp_path), steps)


def test_pytorch_loads_sharded_checkpoint_into_plain_model(tmp_path):
    train("fsdp", tmp_path, 2, workers=2)
    model, optimizer = train_plain(0)
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    dcp.load(state, checkpoint_id=latest_checkpoint(tmp_path), no_dist=True)
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    assert_matches_plain_loop(state, 2)


@pytest.mark.parametrize(("strategy", "diverged"), [("ddp", False), ("local_sgd:period=5", True)])
def test_only_diverged_replicas_save_their_own_copy(strategy, diverged, tmp_path):
    train(strategy, tmp_path, 2, workers=2)
    tensors = load_file(latest_checkpoint(tmp_path) / "rank-001" / "state.safetensors")
    assert any(tensor.dim() == 2 for tensor in tensors.values()) == diverged


class Call:
    """Calls a function when it is unpickled."""

    def __init__(self, function, *args):
        self.reduced = function, args

    def __reduce__(self):
        return self.reduced


def test_crafted_metadata_is_rejected(tmp_path):
    train("single", tmp_path, 2, workers=1)
    file = latest_checkpoint(tmp_path) / ".metadata"
    outside, huge, not_tensor = (pickle.loads(file.read_bytes()) for _ in range(3))
    next(iter(outside.storage_data.values())).relative_path = "../__0_0.distcp"
    entry = huge.state_dict_metadata["model.0.weight"]
    entry.size = entry.chunks[0].sizes = torch.Size([2**20, 2**20])
    not_tensor.state_dict_metadata["model.0.weight"] = dcp.BytesStorageMetadata()
    crafted = {
        "mkdir, which is not plain data": pickle.dumps(Call(os.mkdir, str(tmp_path / "made"))),
        "numpy.ndarray, which is not plain data": pickle.dumps(Call(np.ndarray, (1,), "O", b"A" * 8)),
        "opcode LONG_BINPUT": b"Nr\xff\xff\xff\x7f.",  # makes an unpickler allocate gigabytes
        "not a valid checkpoint index": b"})" + b"\x85" * 100_000 + b"Ns.",  # hashing this key overflows the C stack
        "relative_path": pickle.dumps(outside),
        "do not add up": pickle.dumps(huge),
        "is not a tensor": pickle.dumps(not_tensor),
    }
    for message, content in crafted.items():
        file.write_bytes(content)
        with pytest.raises(ConfigurationError, match=message):
            read_model_state(file.parent)
    assert not (tmp_path / "made").exists()
