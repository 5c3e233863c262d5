"""Two processes of torchrun, which act as nodes with little memory and train what `auto` chooses."""

import os
import sys
from dataclasses import replace
from pathlib import Path

import torch

import geartrain as gt
from geartrain.auto import run_choice
from geartrain.auto.choice import parse_choice
from geartrain.runtime.launch import node_discovery
from tests.auto.jobs import deep_mlp, make_task, plain_loop


def train(mebibytes, out):
    run_choice.device_memory = lambda device, workers: int(mebibytes * 2**20)
    task = make_task(deep_mlp)
    result = gt.train(task, strategy="auto", steps=10, batch=12, out=out, device="cpu")
    torch.testing.assert_close(result.model.state_dict(), plain_loop(task, 12, 10))
    return result


if __name__ == "__main__":
    rank = int(os.environ["RANK"])
    local_node_info = node_discovery.local_node_info
    node_discovery.local_node_info = lambda address="": replace(local_node_info(address), machine=str(rank))
    folder = Path(sys.argv[1])
    assert train([1, 1024][rank], folder / "second").forecast.workers == 1
    assert parse_choice(train(5.9, folder / "split").chosen).splits_model
