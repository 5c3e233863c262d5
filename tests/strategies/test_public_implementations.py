"""Holds Streaming DiLoCo, DeMo and SPARTA to losses that their public implementations gave on the same task.

The strategies' pages say how these were recorded. Everything is float64, so that they hold on any processor.
"""

from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt

WORKERS = 3
BATCH = 24
STEPS = 60
SIMULATED = {"engine": "simulated", "cluster": "ethernet-10g", "evaluate": False}

STREAMING = "streaming_diloco:period=12,outer_lr=0.7,outer_momentum=0.9"
RECORDED = {
    f"{STREAMING},fragments=4,delay=1,local_weight=0.5": (0.14686220590492347, 0.10221331523235998),
    f"{STREAMING},fragments=2,delay=4,local_weight=0.25": (0.14946199802882218, 0.10250806981262905),
    "demo": (0.1361351063397548, 0.10593955608949619),
    "demo:top_k=4,chunk_size=16,decay=0.9": (0.13573645966636752, 0.10868088154911602),
    "sparta:density=0.1": (0.144630093982852, 0.10181946777107591),
}
"""The loss of the global batch in steps 15 and 30: from torchft, from DeMo's authors, and from EXO Gym."""


def build_model(dtype):
    layers = []
    for inputs, outputs in [(80, 96), (96, 96), (96, 96), (96, 80)]:
        layers += [nn.Linear(inputs, outputs, dtype=dtype), nn.Tanh()]
    return nn.Sequential(*layers[:-1])


@dataclass(frozen=True)
class Regression(gt.Task):
    """An MLP of 34,160 parameters learns a smooth function, with AdamW."""

    dtype: torch.dtype = torch.float64

    def __post_init__(self):
        generator = torch.Generator().manual_seed(0)
        inputs = 2 * torch.rand(STEPS * BATCH, 80, generator=generator, dtype=self.dtype) - 1
        mixing = torch.rand(4, 80, generator=generator, dtype=self.dtype) - 0.5
        super().__init__(
            model=lambda: build_model(self.dtype),
            train_data=TensorDataset(inputs, (inputs @ mixing.T).sin() @ mixing),
            loss=lambda model, batch: nn.functional.mse_loss(model(batch[0]), batch[1]),
            optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.003, weight_decay=0.1),
            shuffle=False,
        )


def losses(strategy, task, steps=STEPS, seed=0):
    result = gt.train(task, strategy=strategy, workers=WORKERS, batch=BATCH, steps=steps, seed=seed, **SIMULATED)
    return result.quality.losses


@pytest.mark.extended
@pytest.mark.parametrize("strategy", RECORDED)
def test_losses_equal_those_of_the_public_code(strategy):
    found = losses(strategy, Regression(), steps=30)
    assert (found[15], found[30]) == pytest.approx(RECORDED[strategy], rel=1e-9)
