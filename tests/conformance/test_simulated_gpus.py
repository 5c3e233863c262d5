"""Every strategy trains on simulated GPUs under NCCL, with the results that it has on the CPU under gloo."""

import json
import math

import pytest

from geartrain.perf.compute.models import ConstantCompute
from geartrain.scripts.ranks.run import simulate_script
from geartrain.strategies import STRATEGY_REGISTRY, parse
from tests.conformance import simulated_gpu_script
from tests.conformance.harness import CLUSTER

pytestmark = [pytest.mark.multi, pytest.mark.timeout(900)]

NAMES = [name for name in STRATEGY_REGISTRY.builtin if name != "single"]


def is_attachable(text):
    return parse(text).requirements.attachable and not parse(text).roles(2).services


def depends_on_timing(strategy):
    needs = strategy.requirements
    if strategy.name == "pc_asgd":
        return strategy.delay is None  # it then measures the delay
    return strategy.effect == "asynchronous" or needs.timing_dependent or needs.dynamic_batch_size


@pytest.fixture
def assert_gpu_matches_cpu(capsys, monkeypatch, tmp_path):
    def check(mode, texts, workers=2):
        monkeypatch.chdir(tmp_path)
        ranks = workers + max(len(parse(text).roles(workers).services) for text in texts)
        args = [mode, str(workers), *texts]
        simulate_script(simulated_gpu_script.__file__, args, CLUSTER, ranks, seed=0, compute=ConstantCompute(1e-5))
        rows = sorted(json.loads(line[line.index('["') :]) for line in capsys.readouterr().out.splitlines())
        for text in texts:
            on_cpu, on_gpu = (
                [x for row in rows if row[:2] == [text, name] for x in row[3]] for name in ("cpu", "cuda")
            )
            assert len(on_gpu) == len(on_cpu) > 0 and all(x is None or math.isfinite(x) for x in on_gpu), text
            if not depends_on_timing(parse(text)):  # optimizers on a GPU use foreach kernels, which round differently
                assert on_gpu == pytest.approx(on_cpu, abs=1e-5), text

    return check


def test_attach_with_point_to_point_messages(assert_gpu_matches_cpu):
    assert_gpu_matches_cpu("attach", ["ddp:exchange=ring", "pc_asgd:delay=1"])


def test_trainer_with_unbatched_messages(assert_gpu_matches_cpu):
    """Every rank begins with a receive, which would deadlock if the messages went through NCCL."""
    assert_gpu_matches_cpu("trainer", ["peer_to_peer", "peer_to_peer:kind=broadcast", "streams:rounds=1"])


@pytest.mark.extended
def test_attachable_strategies(assert_gpu_matches_cpu):
    assert_gpu_matches_cpu("attach", [name for name in NAMES if is_attachable(name)])
    assert_gpu_matches_cpu("attach", ["single"], workers=1)


@pytest.mark.extended
def test_other_strategies_in_the_trainer(assert_gpu_matches_cpu):
    assert_gpu_matches_cpu("trainer", [name for name in NAMES if not is_attachable(name)])


@pytest.mark.slow
def test_all_strategies_checkpoint_and_resume(assert_gpu_matches_cpu):
    assert_gpu_matches_cpu("resume", NAMES)
