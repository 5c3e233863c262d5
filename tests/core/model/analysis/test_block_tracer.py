"""Predictions and training agree on where a model can be cut, and on what a pipeline sends there."""

from itertools import pairwise

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.core.layout import BlockPlan, ParallelLayout
from geartrain.core.model.analysis.block_tracer import ActivationRef, trace_forward
from geartrain.core.model.analysis.model_blocks import block_names
from geartrain.simulator.models.tracing.tracer import module_blocks, task_workload
from geartrain.strategies.model_parallel.execution.model_analysis import ModelAnalysis, build_meta_model
from geartrain.strategies.model_parallel.execution.pipeline_stages import StagePartition
from tests.architectures import ARCHITECTURES


@pytest.mark.parametrize("name", ["llama", "gpt2", "opt", "bert", "t5", "vit"])
def test_predictions_and_training_agree_on_cuts(name):
    architecture = ARCHITECTURES[name]
    task = gt.Task(
        model=lambda: architecture.build(dropout=0.1),
        train_data=architecture.samples(4),
        loss=architecture.loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1),
    )
    cpu = torch.device("cpu")
    layout = ParallelLayout(mesh=(("dp_replicate", 1),), default=BlockPlan())
    analysis = ModelAnalysis(task, build_meta_model(task, 0, cpu), layout, 1, cpu)
    blocks = task_workload(task).blocks
    assert any(block.has_single_output for block in blocks[:-1])

    for block, following in pairwise(blocks):
        partition = StagePartition(analysis.model, analysis.blocks, analysis.trace, following.modules[:1])
        sent = [analysis.trace.meta_tensor(activation) for activation in partition.inputs[1]]
        assert block.has_single_output == (len(sent) == 1), block
        if block.has_single_output:
            assert sent[0].shape[1:] == block.shape


class ResidualsBetweenBlocks(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(4))

    def forward(self, x):
        for layer in self.layers:
            x = x + layer(x)
        return x


def test_a_stage_needs_every_term_of_a_sum_between_blocks():
    model = ResidualsBetweenBlocks()
    trace = trace_forward(model, block_names(model), lambda: model(torch.ones(2, 4)))
    assert trace.activations_crossing(3) == [ActivationRef(0, 0), ActivationRef(1, 0), ActivationRef(2, 0)]
    assert len(trace.live_tensors(3)) == 2  # the sum so far, and the latest term


class SharedBias(nn.Module):
    """Computes a bias from a bare parameter once, and adds it before each layer."""

    def __init__(self):
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(4))
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(3))

    def forward(self, x):
        bias = self.bias.exp()
        for layer in self.layers:
            x = layer(x + bias)
        return x


def test_a_tensor_that_each_stage_computes_from_parameters_does_not_prevent_a_cut():
    blocks = module_blocks(SharedBias(), [torch.empty(1, 4)])
    assert [block.has_single_output for block in blocks] == [True, True, True]
