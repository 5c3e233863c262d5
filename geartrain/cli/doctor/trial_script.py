"""A user's script with the five lines, which `geartrain doctor --train` gives to `geartrain run`.

Usage: trial_script.py DEVICE MODEL RESULT_FILE. Afterwards, the main node trains the same model in a plain loop.
"""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import geartrain as gt

STEPS = 32
BATCH = 32

_WIDTH = 128
_ADAPTER_RANK = 32  # bitsandbytes keeps the state of a smaller matrix in 32 bits


class _AdaptedLayer(nn.Module):
    """A frozen 4-bit layer with a low-rank adapter."""

    def __init__(self) -> None:
        super().__init__()
        layers = importlib.import_module("bitsandbytes.nn")
        self.base = layers.Linear4bit(_WIDTH, _WIDTH, bias=False, compute_dtype=torch.float32, quant_type="nf4")
        self.base.requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(_WIDTH, _ADAPTER_RANK), nn.Linear(_ADAPTER_RANK, _WIDTH))

    def forward(self, inputs: Tensor) -> Any:
        return self.base(inputs) + self.adapter(inputs)


def _build(kind: str, device: str) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    layer = _AdaptedLayer if kind == "qlora" else lambda: nn.Linear(_WIDTH, _WIDTH)
    model = nn.Sequential(layer(), nn.GELU(), layer()).to(device)
    if kind == "qlora":
        return model, importlib.import_module("bitsandbytes.optim").PagedAdamW8bit(_trained(model), lr=1e-3)
    return model, torch.optim.SGD(_trained(model), lr=0.2, momentum=0.5)  # unlike Adam, it shows a wrong scale


def _trained(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def _weights(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(_trained(model)).detach().cpu()


def _take_step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: list[Tensor], device: str) -> None:
    inputs, targets = (tensor.to(device) for tensor in batch)
    optimizer.zero_grad()
    torch.autograd.backward(nn.functional.mse_loss(model(inputs), targets))
    optimizer.step()


def _main(device: str, kind: str, result_file: str) -> None:
    torch.set_float32_matmul_precision("highest")  # some containers turn on TF32
    generator = torch.Generator().manual_seed(0)
    # Each place in a batch has its own kind of row, so that a node's missing or misweighted share changes the result.
    inputs = torch.randn(BATCH, _WIDTH, generator=generator).repeat(STEPS, 1)
    inputs += 0.3 * torch.randn(inputs.shape, generator=generator)
    loader = DataLoader(TensorDataset(inputs, inputs.flip(1)), batch_size=BATCH)

    model, optimizer = _build(kind, device)
    job = gt.attach(model, optimizer, checkpoint_every=0)
    node = job.ctx.elastic
    own_samples = 0
    has_looked_ahead = False
    for batch in job.shard(loader):
        _take_step(model, optimizer, batch, device)
        own_samples += len(batch[0])
        has_looked_ahead |= node is not None and node.record is not None and node.record.is_delayed
    job.finish()

    plain_model, plain_optimizer = _build(kind, device)
    initial = _weights(plain_model)
    for batch in loader:
        _take_step(plain_model, plain_optimizer, batch, device)
    expected = _weights(plain_model)
    result = {
        "weight_error": float((_weights(model) - expected).norm() / (expected - initial).norm()),
        "shared_fraction": 1 - own_samples / len(inputs),
        "has_looked_ahead": has_looked_ahead,
    }
    Path(result_file).write_text(json.dumps(result))


if __name__ == "__main__":
    _main(*sys.argv[1:])
