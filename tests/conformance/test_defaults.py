"""Every strategy learns a built-in task without any option, and without a change to the task's learning rate."""

import pytest

import geartrain as gt
from geartrain.strategies import STRATEGY_REGISTRY

# The task, the global batch and the target, which is most of the way from chance to the result of exact training.
DIGITS = ("digits", 64, 0.9)
SPECIALIZED = {
    "cached_gear": ("packages-recommend", 8, 0.35),
    "distgnn": ("packages-graph", 512, 0.6),
    "gossipfl": ("digits", 256, 0.9),  # with 8 samples per worker, the paper's density fails on some seeds
    "hybridsgd": ("sparse-linear", 1024, 0.55),
    "manycore_snn": ("spiking", 32, 0.8),
    "neighbor_sampling": ("packages-graph", 512, 0.6),
    "symsgd": ("sparse-linear", 1024, 0.55),
}
MAX_STEPS = 600  # exact training needs about 100


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 8])
@pytest.mark.parametrize("name", [name for name in STRATEGY_REGISTRY if name != "single"])
def test_defaults_learn_a_built_in_task(name, workers):
    task, batch, target = SPECIALIZED.get(name, DIGITS)
    comparison = gt.compare(
        task=task,
        strategies=name,
        cluster="ethernet-1g",
        workers=workers,
        batch=batch,
        steps=MAX_STEPS,
        target_metric=target,
        one_worker_budget=0,
        jobs=1,
        progress=False,
    )
    (result,) = comparison.results
    assert not result.error
    assert result.quality.steps_to_target, (
        f"{result.quality.metric_name} is {result.quality.metric} after {result.steps} steps"
    )
