"""A worker keeps nothing of a step in memory but its loss."""

import gc
import sys
from array import array

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt

WINDOW = 70  # longer than a log waits for its move to disk
STEPS = 3 * WINDOW
MAX_OBJECTS_PER_STEP = 2.5


def counting_task(path, is_alone=False):
    """Its first worker writes to `path` by how many Python objects it grows per step."""
    counts = array("q")

    def loss(model, batch):
        # The loss of a worker without peers sees no process group.
        is_first = is_alone or (dist.is_initialized() and dist.get_rank() == 0)
        if is_first and len(counts) < STEPS:
            if not counts:
                gc.collect()
                gc.freeze()  # makes the other collections fast
            gc.collect()
            # CPython caches 4,096 attribute names, and PyTorch makes a new string for each lookup. While that cache
            # fills, which takes about 100 steps, it looks like a leak of 2 kB per step.
            getattr(sys, "_clear_internal_caches", sys._clear_type_cache)()
            counts.append(sys.getallocatedblocks())
            if len(counts) == STEPS:
                gc.unfreeze()
                middle = min((counts[step], step) for step in range(WINDOW // 2, WINDOW // 2 + WINDOW))
                last = min((counts[step], step) for step in range(STEPS - WINDOW, STEPS))
                path.write_text(str((last[0] - middle[0]) / (last[1] - middle[1])))
        return model(batch[0]).square().mean()

    return gt.Task(
        model=lambda: nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1)),
        train_data=TensorDataset(torch.ones(8, 4)),
        loss=loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.001),
    )


@pytest.mark.multi
@pytest.mark.parametrize(
    "strategy",
    [
        pytest.param("ddp", marks=pytest.mark.extended),
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("fsdp", "diloco:period=5", "parameter_server")),
    ],
)
def test_memory_is_flat(strategy, tmp_path):
    task = counting_task(tmp_path / "growth")
    options = {"out": tmp_path / "run", "callbacks": lambda metrics: None}
    gt.train(task, strategy=strategy, workers=2, batch=2, steps=STEPS, **options)
    assert float((tmp_path / "growth").read_text()) < MAX_OBJECTS_PER_STEP


@pytest.mark.slow
def test_memory_is_flat_with_several_models(tmp_path):
    gt.train_many({"only": counting_task(tmp_path / "growth", is_alone=True)}, workers=1, batch=2, steps=STEPS)
    assert float((tmp_path / "growth").read_text()) < MAX_OBJECTS_PER_STEP
