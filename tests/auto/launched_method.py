"""Three processes of torchrun, which act as nodes with slow links and no shared folder."""

import os
import sys
from dataclasses import replace
from pathlib import Path

import torch

import geartrain as gt
from geartrain.auto import run_choice
from geartrain.auto.hardware import measure_hardware
from geartrain.auto.links import MeasuredLink
from geartrain.runtime.launch import node_discovery
from tests.auto.jobs import plain_loop
from tests.auto.test_methods import cnn_task


def measure_slow_links(*args):
    links = (MeasuredLink(latency=20e-6, bandwidth=12.5e6),) * 3
    return replace(measure_hardware(*args), links=links, step_times=(0.04,) * 3)


if __name__ == "__main__":
    rank = int(os.environ["RANK"])
    local_node_info = node_discovery.local_node_info
    node_discovery.local_node_info = lambda address="": replace(local_node_info(address), machine=str(rank))
    run_choice.measure_hardware = measure_slow_links
    disk = Path(sys.argv[1], str(rank))
    disk.mkdir()
    os.chdir(disk)
    options = {"strategy": "auto:exact=true", "batch": 12, "out": "run", "device": "cpu"}
    first = gt.train(cnn_task(), **options, steps=10)
    assert "Paper" in first.choice, first.choice
    resumed = gt.train(cnn_task(), **options, steps=12, resume=True)
    assert resumed.chosen == first.chosen
    if rank == 0:
        torch.testing.assert_close(resumed.model.state_dict(), plain_loop(cnn_task(), 12, 12))
