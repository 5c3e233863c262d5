"""Values cross the network as JSON and tensors, and whoever poses as a rank cannot run code."""

import json
import os
import pickle
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.core.trace.rank_log import CommOp, RankLog
from geartrain.runtime.launch.messages import decode_message, encode_message
from geartrain.runtime.launch.node_discovery import NodeInfo, read_store_value
from geartrain.runtime.real.engine import RealEngine
from geartrain.runtime.real.shared_memory import create_shared_tensor


class MakesFolder:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


def test_values_arrive_unchanged():
    log = RankLog(1, "worker", ops=[CommOp(("0", "c", 3), "all_reduce", 8, 1, 0.5, "", (0, 1), 8)])
    value = {1: log, "$record": (float("inf"), Path("runs"), torch.bfloat16, np.int64(3))}
    assert decode_message(encode_message(value)) == value
    tensor = torch.arange(6.0).view(2, 3).t()
    assert torch.equal(decode_message(encode_message(tensor)), tensor)


@pytest.mark.parametrize(
    "name", [["os", "mkdir"], ["subprocess", "Popen"], ["geartrain.common.output_files", "make_folder"], ["this", "s"]]
)
def test_message_cannot_call_a_function(name, tmp_path):
    with pytest.raises(RunError):
        decode_message(json.dumps({"$record": [*name, [str(tmp_path / "ran")]]}).encode())
    assert not (tmp_path / "ran").exists()


@pytest.mark.multi
@pytest.mark.xdist_group("processes")
def test_ranks_do_not_unpickle_objects(tmp_path):
    payload = list(pickle.dumps(MakesFolder(tmp_path / "ran")))

    def main(ctx):
        gathered = [None, None]
        dist.all_gather_object(gathered, {"rank": ctx.rank})
        assert gathered == [{"rank": 0}, {"rank": 1}]
        if ctx.rank == 0:
            dist.recv_object_list([None], 1)
        else:
            dist.send(torch.tensor([len(payload)]), 0)
            dist.send(torch.tensor(payload, dtype=torch.uint8), 0)

    with pytest.raises(RunError, match="is invalid"):
        RealEngine("cpu").run(main, workers=2)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("value", [pickle.dumps(print), b"[]", b'{"machine": 1}'])
def test_invalid_store_value_is_a_configuration_error(value):
    with pytest.raises(ConfigurationError, match="invalid value"):
        read_store_value({"key": value}, "key", NodeInfo)


def test_store_cannot_redirect_shared_memory_to_another_file(tmp_path):
    (tmp_path / "notes").write_text("keep")
    store = dist.HashStore()
    store.set("file-0", str(tmp_path / "notes"))
    with pytest.raises(RunError):
        create_shared_tensor(store, 1, [0, 1], torch.zeros(8))
    assert (tmp_path / "notes").read_text() == "keep"
