"""A training that is replayed on another network gives exactly what training there gives."""

from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist

import geartrain as gt
from geartrain.core.hooks import StepHooks
from geartrain.core.strategy import Strategy
from geartrain.reports.loader import read_step_records, read_trace
from geartrain.simulator.cluster.files import dump_cluster, load_cluster, parse_cluster
from geartrain.strategies import STRATEGY_REGISTRY
from tests.compare.test_targets import compare
from tests.conformance.cases import SPECIALIZED_TASKS
from tests.tiers import slow

FAST = "ethernet-100g"
SLOW = "ethernet-10m"
OPTIONS = {"steps": 12, "target_loss": 0.95, "evaluate_every": 4}


def assert_equal_runs(shared, alone):
    assert shared.error is None
    ignored = {"timing": {"trained_on"}, "out": True, "files": True}
    assert shared.model_dump(exclude=ignored) == alone.model_dump(exclude=ignored)
    assert read_step_records(shared) == read_step_records(alone)
    assert read_trace(shared) == read_trace(alone)


def retimed_run(strategy, folder, clusters=(FAST, SLOW), **options):
    """Return the run on the second cluster, after checking it against a comparison on that cluster alone."""
    options = OPTIONS | options
    _, shared = compare(strategy, cluster=clusters, out=folder / "both", **options).results
    (alone,) = compare(strategy, cluster=clusters[1], out=folder / "alone", **options).results
    assert_equal_runs(shared, alone)
    return shared


@pytest.mark.slow
@pytest.mark.parametrize("clusters", [(FAST, SLOW), (SLOW, FAST)], ids=["slower", "faster"])
@pytest.mark.parametrize("strategy", [name for name in STRATEGY_REGISTRY if name not in SPECIALIZED_TASKS])
def test_every_strategy_gives_the_result_of_a_full_run(strategy, clusters, tmp_path):
    retimed_run(strategy, tmp_path, clusters, workers=1 if strategy == "single" else 2)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        ("ddp", {"count_evaluation": True}),
        ("top_k", {"target_loss": None}),
        ("fsdp", {}),  # its evaluations communicate, and so pause for a time that depends on the network
        slow("pipeline", {}),
        ("local_sgd:period=5", {"steps": 4, "target_loss": 1.02}),  # only the final average is evaluated
    ],
)
def test_synchronous_strategy_trains_once(strategy, options, tmp_path):
    result = retimed_run(strategy, tmp_path, **options)
    assert result.timing.trained_on == FAST
    assert (result.timing.time_to_target is not None) == result.setup.has_target


def test_jitter_is_replayed(tmp_path):
    clusters = []
    for name in (FAST, SLOW):
        text = dump_cluster(load_cluster(name)) + "\n[[overrides.nodes]]\nnode = 1\njitter = 0.3\nspeed = 0.5\n"
        clusters.append(parse_cluster(text))
    assert retimed_run("diloco:period=4", tmp_path, clusters, workers=3).timing.trained_on == FAST


@dataclass(frozen=True, kw_only=True)
class TimeObserver(Strategy):
    """Shrinks the weights if the network is slow, without declaring that it depends on timing."""

    name = "time_observer"
    effect = "local"
    through: str = "clock"

    def attach(self, ctx, loop):
        through = self.through

        class Hooks(StepHooks):
            def after_step(self):
                begin = ctx.clock.now() if through == "clock" else None
                work = dist.all_reduce(torch.ones(10_000), group=ctx.workers, async_op=True)
                for _ in range(100):
                    torch.ones(8).sum()
                is_slow = through == "poll" and not work.is_completed()
                work.wait()
                if is_slow or (begin is not None and ctx.clock.now() - begin > 0.02):
                    next(loop.model.parameters()).data.mul_(0.5)

        return Hooks()


@pytest.mark.parametrize("through", ["clock", "poll"])
def test_strategy_that_notices_the_time_trains_on_each_cluster(through):
    fast, slow = compare(TimeObserver(through=through), cluster=[FAST, SLOW], steps=3).results
    assert slow.timing.trained_on is None and slow.quality.losses[3] != fast.quality.losses[3]


@pytest.mark.extended
def test_other_machines_and_kept_models_need_their_own_training(tmp_path):
    results = compare("ddp", cluster=[FAST, "dgx-h100"], steps=2).results
    results += compare("ddp", cluster=[FAST, SLOW], steps=2, keep_models=True, out=tmp_path).results
    assert [result.timing.trained_on for result in results] == [None] * 4


@pytest.mark.extended
@pytest.mark.multi
def test_processes_share_trainings_by_seed_and_learning_rate():
    options = {"cluster": [FAST, SLOW], "seeds": 2, "lr_scales": [0.5], "steps": 3}
    results = compare(gt.DDP(), jobs=2, **options).results
    assert [result.timing.trained_on for result in results] == [None, None, FAST, FAST]
    assert (
        results[0].quality.losses == results[2].quality.losses != results[1].quality.losses == results[3].quality.losses
    )
