"""Tests that weights and optimizer state that are not finite never replace a checkpoint."""

import math

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import NonFiniteLossError
from geartrain.training.checkpoint.files import list_checkpoints
from geartrain.training.checkpoint.health import HealthCheck


def train(out, strategy, gradient):
    """Train a model whose last embedding row gets `gradient` in step 3, and is never used again."""
    tokens = torch.zeros(32, dtype=torch.long)
    tokens[11] = 3

    def loss(model, batch):
        output = model(batch[0])
        is_rare = batch[0][:, None] == 3
        if output.requires_grad:
            output.register_hook(lambda grad: torch.where(is_rare, gradient, grad))
        return output.square().mean()

    task = gt.Task(
        model=Table,
        train_data=TensorDataset(tokens),
        shuffle=False,
        loss=loss,
        optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=0.01),
    )
    return gt.train(
        task,
        strategy=strategy,
        workers=2,
        steps=8,
        batch=4,
        checkpoint_every=2,
        out=out,
        resume=True,
        engine="simulated",
    )


class Table(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(4, 2)
        self.register_buffer("mask", torch.tensor(-math.inf))

    def forward(self, tokens):
        return self.table(tokens)


# A gradient of 1e30 overflows only Adam's second moment. The weights stay finite.
@pytest.mark.parametrize(
    ("strategy", "gradient"), [("ddp", math.nan), ("fsdp", math.nan), ("diloco", math.nan), ("ps", 1e30)]
)
def test_a_diverged_run_keeps_its_healthy_checkpoint_and_resumes(strategy, gradient, tmp_path):
    with pytest.raises(NonFiniteLossError) as caught:
        train(tmp_path, strategy, gradient)
    assert caught.value.step == 3
    assert [path.name for path in list_checkpoints(tmp_path / "checkpoints")] == ["step-00000002"]
    result = train(tmp_path, strategy, 0.0)
    assert result.resumed_from == 2
    assert result.model.table.weight.isfinite().all()


def test_infinity_is_allowed_only_if_the_model_starts_with_it():
    def masked():
        model = nn.Linear(2, 2)
        model.bias.data[0] = -math.inf
        return model

    model = masked()
    state = {"model": model.state_dict()}
    assert HealthCheck(masked).worker_problem(state, model) is None
    assert "bias" in HealthCheck(lambda: nn.Linear(2, 2)).worker_problem(state, model)
    model.weight.data[0] = math.nan
    assert "weight" in HealthCheck(masked).worker_problem(state, model)
