"""`attach` sends only the tensors that differ between the workers."""

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine

BASE_BYTES = 4 * 256 * 256


@pytest.mark.parametrize("does_base_differ", [False, True])
def test_only_tensors_that_differ_are_sent(does_base_differ):
    def run_rank(ctx):
        model = nn.Sequential(nn.Linear(256, 256, bias=False).requires_grad_(False), nn.Linear(256, 1, bias=False))
        nn.init.constant_(model[0].weight, 2 if does_base_differ and ctx.rank == 2 else 1)
        nn.init.constant_(model[1].weight, 5 + ctx.rank)
        with gt.attach(model, torch.optim.SGD(model[1].parameters(), lr=0.1), strategy=gt.DDP(), ctx=ctx):
            return [parameter.unique().tolist() for parameter in model.parameters()]

    record = SimulatedEngine().run(run_rank, load_cluster("ethernet-1g"), workers=3)
    assert record.results == [[[1], [5]]] * 3
    num_bytes = sum(op.nbytes for log in record.logs for op in log.ops)
    assert num_bytes > 2 * BASE_BYTES if does_base_differ else num_bytes < BASE_BYTES / 10
