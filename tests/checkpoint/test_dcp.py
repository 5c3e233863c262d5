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
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

from geartrain.checkpoint.dcp import (
    DistributedCheckpointWriter,
    load_placeholder_tensors,
    read_model_state,
    read_state_dict_structure,
    select_checkpoint_entries,
)
from geartrain.checkpoint.files import latest_checkpoint
from geartrain.checkpoint.serialization import RebuiltTensor
from geartrain.common.errors import ConfigurationError, OutputError
from tests.checkpoint.parts import scalar
from tests.conformance.resuming import train
from tests.conformance.tasks import CurveFitTask
from tests.trainer.loops import run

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


def write_checkpoint(folder, states):
    """Write the states of all workers, and return what each of them has to save itself."""
    workers = range(len(states))
    writers = [DistributedCheckpointWriter(folder, rank, len(states), states[rank]) for rank in workers]
    return finish_checkpoint(writers)


def finish_checkpoint(writers):
    workers = range(len(writers))
    for writer in writers:
        writer.publish_shard_metadata()
    own_states = [writer.write(workers) for writer in writers]
    writers[0].merge(workers)
    return own_states


def stage(*groups, offset=0):
    """Return a worker's state with a parameter for each letter of the `(lr, letters)` groups."""
    values = {name: ord(name) + offset for _, names in groups for name in names}
    return {
        "model": {name: scalar(value) for name, value in values.items()},
        "ema": {name: scalar(value + 0.5) for name, value in values.items()},
        "optimizer": {
            "state": {name: {"moment": scalar(-value), "steps": value} for name, value in values.items()},
            "param_groups": [{"lr": lr, "configured": "text", "params": list(names)} for lr, names in groups],
            "schedule_steps": 3,
        },
        "hooks": scalar(offset),
    }


def test_each_replica_gets_its_own_state_back_and_stores_only_what_differs_from_the_first(tmp_path):
    states = [stage((1, "a"), offset=offset) for offset in (0, 1, 0, 1)]
    own_states = write_checkpoint(tmp_path, states)
    assert [load_placeholder_tensors(tmp_path, state, {}) for state in own_states] == states
    assert [state["model"]["a"].local for state in own_states] == [None, 98, None, 98]
    assert [path.name for path in sorted(tmp_path.glob("*.distcp"))] == ["__0_0.distcp", "__4_0.distcp"]
    assert read_model_state(tmp_path) == {"a": 97.5}


def test_stages_are_merged_for_pytorch_and_divided_anew_by_name(tmp_path):
    states = [stage((1, "ab")), stage((2, "c"), (1, "ad"))]
    states[1]["optimizer"]["state"]["a"]["steps"] = "the lowest rank counts"
    own_states = write_checkpoint(tmp_path, states)
    selected = select_checkpoint_entries(tmp_path, own_states[0], dict.fromkeys("ac"))
    assert load_placeholder_tensors(tmp_path, selected, {}) == stage((1, "a"), (2, "c"))
    dcp_to_torch_save(tmp_path, tmp_path / "merged.pt")
    expected = stage((1, "abd"), (2, "c"))
    del expected["hooks"], expected["optimizer"]["schedule_steps"]
    for group in expected["optimizer"]["param_groups"]:
        del group["configured"]
    assert torch.load(tmp_path / "merged.pt") == expected


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ([(1, "a"), (1, "b")], [(1, "c"), (1, "d")], [(1, "ac"), (1, "bd")]),
        ([(1, "a"), (2, "")], [(3, ""), (2, "b")], [(1, "a"), (2, "b")]),
        ([(1, "a")], [(2, "a")], [(1, "a")]),
    ],
)
def test_groups_with_equal_options_are_joined_by_position(first, second, expected, tmp_path):
    write_checkpoint(tmp_path, [stage(*first), stage(*second)])
    groups = read_state_dict_structure(tmp_path)["optimizer"]["param_groups"]
    assert [(group["lr"], "".join(group["params"])) for group in groups] == expected


@pytest.mark.parametrize("optimizer", [None, {"state": {}}, {"state": {0: {}}, "param_groups": [{"params": ["a", 0]}]}])
def test_only_dense_tensors_with_names_are_shared(optimizer, tmp_path):
    model = {"half": torch.ones(2).half(), "empty": torch.ones(0), "sparse": torch.ones(2).to_sparse()}
    (own,) = write_checkpoint(tmp_path, [{"model": model, "optimizer": optimizer}])
    assert own["optimizer"] == optimizer
    assert own["model"]["sparse"] is model["sparse"]
    assert read_state_dict_structure(tmp_path).keys() == {"model"}
    torch.testing.assert_close(read_model_state(tmp_path), model)


def test_placeholder_of_a_frozen_parameter_is_hidden_from_pytorch(tmp_path):
    model = {"frozen": RebuiltTensor("digest"), "trained": scalar(1)}
    write_checkpoint(tmp_path, [{"model": model}])
    assert read_model_state(tmp_path) == model
    assert dcp.FileSystemReader(tmp_path).read_metadata().state_dict_metadata.keys() == {"model.trained"}


def test_copied_state_is_written_as_it_was(tmp_path):
    state = stage((1, "a"))
    writer = DistributedCheckpointWriter(tmp_path, 0, 1, state)
    assert writer.stage(tmp_path)
    state["model"]["a"].zero_()
    state["hooks"].add_(1)
    assert load_placeholder_tensors(tmp_path, *finish_checkpoint([writer]), {}) == stage((1, "a"))


def test_uneven_and_diverged_shards_return_to_their_ranks(tmp_path):
    def make_state(ctx):
        mesh = ctx.mesh(("replica", 2), ("shard", 2))
        model = {}
        for name, size in [("uneven", 3), ("tiny", 1)]:
            model[name] = distribute_tensor(torch.arange(1.0, size + 1), mesh, [Replicate(), Shard(0)])
        if ctx.rank == 3:
            model["uneven"].to_local().neg_()
        optimizer = {"state": {"uneven": {"moment": 2 * model["uneven"], "step": torch.tensor(5.0)}}}
        return {"model": model, "optimizer": {**optimizer, "param_groups": [{"params": ["uneven"]}]}}

    def load(ctx):
        loaded = load_placeholder_tensors(tmp_path, own_states[ctx.rank], make_state(ctx)["model"])
        state = loaded["optimizer"]["state"]["uneven"]
        shards = [loaded["model"]["tiny"], loaded["model"]["uneven"], state["moment"]]
        return *(shard.to_local().tolist() for shard in shards), state["step"].tolist()

    own_states = finish_checkpoint(
        run(lambda ctx: DistributedCheckpointWriter(tmp_path, ctx.rank, 4, make_state(ctx)), 4)
    )
    first = ([1], [1, 2], [2, 4], 5)
    assert run(load, 4) == [first, ([], [3], [6], 5), first, ([], [-3], [-6], 5)]
    assert read_model_state(tmp_path)["uneven"].tolist() == [1, 2, 3]


@pytest.mark.parametrize("name", ["__0_0.distcp", ".staging/rank-000/state.json", ".staging/rank-000/.metadata"])
def test_file_that_vanishes_during_the_write_is_an_output_error(name, tmp_path):
    writer = DistributedCheckpointWriter(tmp_path, 0, 1, stage((1, "a")))
    writer.publish_shard_metadata()
    writer.write([0])
    (tmp_path / name).unlink()
    with pytest.raises(OutputError):
        writer.merge([0])
    assert not (tmp_path / ".metadata").exists()


@pytest.mark.parametrize(("cause", "reported"), [(OSError(28, "No space left"), OutputError), (None, RuntimeError)])
def test_full_disk_is_found_behind_the_error_of_torch_save(cause, reported, tmp_path, monkeypatch):
    def fail(*arguments):
        error = RuntimeError("unexpected position")
        error.__context__ = cause
        raise error

    monkeypatch.setattr(dcp.FileSystemWriter, "write_data", fail)
    with pytest.raises(reported):
        write_checkpoint(tmp_path, [stage((1, "a"))])
