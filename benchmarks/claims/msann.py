"""Does multigrid training reach an autoencoder's error with a tenth of the weight updates?"""

import itertools

import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.tuning import format_mean, tuned_metric

LAYER_SIZES = (256, 64, 32, 64, 256)
BUDGET_IN_FINE_STEPS = 80


def single_object_signals(count: int, seed: int) -> TensorDataset:
    """Return binary vectors with one run of ones, an eighth of their length, at a random position."""
    size = LAYER_SIZES[0]
    starts = torch.randint(size - size // 8 + 1, (count, 1), generator=torch.Generator().manual_seed(seed))
    offsets = torch.arange(size) - starts
    return TensorDataset(((offsets >= 0) & (offsets < size // 8)).float())


def build_autoencoder() -> nn.Module:
    return nn.Sequential(*(nn.Sequential(nn.Linear(*sizes), nn.Sigmoid()) for sizes in itertools.pairwise(LAYER_SIZES)))


def count_variables(level: int) -> int:
    return sum(((inputs >> level) + 1) * (outputs >> level) for inputs, outputs in itertools.pairwise(LAYER_SIZES))


def steps_within_budget(strategy: gt.MsANN, budget: int) -> int:
    """Return how many steps update no more variables than `budget` ordinary steps do."""
    totals = itertools.accumulate(
        count_variables(strategy.resolution_level_at_step(step)) for step in itertools.count()
    )
    return next(step for step, total in enumerate(totals) if total > budget * count_variables(0))


def reconstruction_error(quick: bool) -> Outputs:
    task = gt.Task(
        model=build_autoencoder,
        train_data=single_object_signals(4096, 0),
        eval_data=single_object_signals(512, 1),
        loss=lambda model, batch: nn.functional.mse_loss(model(batch[0]), batch[0]),
        optimizer=lambda model: torch.optim.RMSprop(model.parameters(), lr=0.016, alpha=0.9),
    )
    multigrid = gt.MsANN(depth=3, coarse_visits=3)
    budget = 1 if quick else BUDGET_IN_FINE_STEPS
    runs = [("single", factor * budget, factor * budget) for factor in (1, 3, 10)]
    multigrid_steps = steps_within_budget(multigrid, budget)
    runs += [(f"{multigrid}{option}", multigrid_steps, budget) for option in ("", ",prolongation=shuffled")]
    yield Header("strategy", "steps", "weight updates", "test MSE")
    for strategy, steps, updates in runs:
        _, errors = tuned_metric(task, strategy, workers=1, batch=32, steps=steps)
        yield f"`{strategy}`", steps, updates, format_mean(errors, 4)
