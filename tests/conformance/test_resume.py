"""Every method of the table, ended and gone on from its checkpoint: the history is that of the run that never ended."""

import itertools
import math
import os
import statistics

import pytest
import torch
from torch import nn

from geartrain.common.errors import ConfigurationError
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster.overrides import NodeOverride, Overrides
from geartrain.perf.compute.compute import Roofline
from geartrain.perf.trace.split import split
from geartrain.strategies import TABLE, parse
from geartrain.training.checkpoint.manager import Checkpoints, checkpoints, latest, read_info, whole_record
from geartrain.training.checkpoint.serialization import read_state
from geartrain.training.trainer import Training
from tests.conformance.cases import fits, real_engine, settings, takes, variants
from tests.conformance.harness import CLUSTER, planned, unnamed
from tests.conformance.tasks import Curve

ENGINE = SimulatedEngine(Roofline())
JITTERY = CLUSTER.model_copy(update={"overrides": Overrides(nodes=(NodeOverride(node="all", jitter=0.2),))})


@pytest.fixture(autouse=True)
def no_waiting_for_the_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


class Noisy(Curve):
    """Draws random numbers in every step."""

    def model(self, seed):
        model = super().model(seed)
        return nn.Sequential(model[0], nn.Dropout(0.2), *model[1:])

    def cuts(self):
        return ("0", "1", "2", "3")


def train(text, folder, steps, *, workers, resume=None, engine=ENGINE, task=None, every=2):
    strategy, saved = parse(text), read_info(resume) if resume else None
    main = Training(
        strategy=strategy,
        task=task or Curve(),
        steps=steps,
        batch=12,
        checkpoints=Checkpoints(folder=folder, every=every, resume=resume),
    )
    services = strategy.roles(workers).services
    main = planned(main, JITTERY, workers)
    return whole_record(engine.run(main, JITTERY, workers=workers, services=services), saved)[0]


def weights(folder):
    """All tensors of the last checkpoint, of all ranks."""
    ranks = sorted(latest(folder).glob("rank-*"))
    return [tensor for rank in ranks for tensor in tensors(read_state(rank))]


def tensors(state):
    if isinstance(state, torch.Tensor):
        return [state]
    if isinstance(state, dict):
        return [tensor for value in state.values() for tensor in tensors(value)]
    return [tensor for value in state for tensor in tensors(value)] if isinstance(state, list | tuple) else []


def history(record):
    """Results of all ranks, and what they did when: to the bit, of all but the names of operations."""
    kept = [{key: value for key, value in result.items() if key != "resumed"} for result in record.results]
    ranks = [(rank.total, rank.steps) for rank in split(record).ranks]
    ops = [sorted(map(unnamed, log.ops)) for log in record.logs]
    return kept, ranks, ops, record.link_bytes


@pytest.mark.parametrize("text", [text for text in variants("resume") if takes(parse(text).name, "same_history")])
def test_the_resumed_history_is_the_uninterrupted_one(text, tmp_path):
    workers = 3 if text in variants("resume", 3) else 1
    how = {"workers": workers, "task": Noisy(), "every": 3}
    whole = train(text, tmp_path / "whole", 7, **how)
    resumed = train(text, tmp_path / "resumed", 7, **how, resume=checkpoints(tmp_path / "whole")[0])
    assert resumed.results[0]["resumed"] == 3
    compared = 3 if text == "gossipfl:density=0.5" else 4  # it times its links whenever it starts, which are bytes
    assert history(resumed)[:compared] == history(whole)[:compared]
    mine, other = weights(tmp_path / "resumed"), weights(tmp_path / "whole")
    assert len(mine) == len(other) and all(map(torch.equal, mine, other))


def test_a_run_goes_on_twice_and_keeps_the_last_two_checkpoints(tmp_path):
    text = "parameter_server:servers=2"
    whole = train(text, tmp_path / "whole", 9, workers=2)
    train(text, tmp_path / "ended", 3, workers=2)
    train(text, tmp_path / "ended", 7, workers=2, resume=latest(tmp_path / "ended"))
    resumed = train(text, tmp_path / "ended", 9, workers=2, resume=latest(tmp_path / "ended"))
    assert history(resumed) == history(whole)
    assert sorted(path.name for path in (tmp_path / "ended").iterdir()) == ["log", "step-00000006", "step-00000008"]


REGROUPING = [name for name, entry in TABLE.items() if entry.kind.on_resize != "refused" and takes(name, "one_process")]


@pytest.mark.parametrize("name", REGROUPING)
def test_another_number_of_workers_goes_on_with_the_same_model(name, tmp_path):
    """The global batches are the same, so only the order of sums differs: as close as one process, see there."""
    for text in [text for text in settings(name)[:2] if fits(parse(text), 2) and fits(parse(text), 3)]:
        folder = tmp_path / text
        whole = train(text, folder / "whole", 8, workers=3, every=0)
        train(text, folder / "ended", 4, workers=2, every=4)
        resumed = train(text, folder / "ended", 8, workers=3, every=0, resume=latest(folder / "ended"))
        assert [len(result["losses"]) for result in resumed.results[:3]] == [4, 4, 4]
        for mine, other in zip(resumed.results[:3], whole.results[:3], strict=True):
            assert mine["losses"] == pytest.approx(other["losses"][4:], rel=1e-4)


RESIZING = [name for name, entry in TABLE.items() if entry.kind.on_resize != "refused"]


@pytest.mark.parametrize(("before", "after"), [(2, 3), (3, 2)])
@pytest.mark.parametrize("name", RESIZING)
def test_workers_that_join_or_are_missing_go_on_from_what_was_learned(name, before, after, tmp_path):
    """The next global batch is the same, and its loss: workers' models differ a little where they train apart."""
    text = settings(name)[0]
    whole = train(text, tmp_path / "whole", 5, workers=before, every=4)
    resumed = train(text, tmp_path / "resumed", 6, workers=after, every=4, resume=latest(tmp_path / "whole"))
    losses = [result["losses"] for result in resumed.results[:after]]
    assert all(len(each) == 2 and all(map(math.isfinite, each)) for each in losses)
    if not TABLE[name].kind.needs.own_samples:
        expected = statistics.fmean(result["losses"][4] for result in whole.results[:before])
        assert statistics.fmean(each[0] for each in losses) == pytest.approx(expected, rel=0.1)


def test_another_number_of_workers_is_refused_where_it_means_nothing(tmp_path):
    train("single", tmp_path, 2, workers=1)
    strategy = parse("single")
    run = Training(strategy=strategy, task=Curve(), steps=4, batch=12).identity(0)
    with pytest.raises(ConfigurationError, match=r"saved by 1 worker\(s\), and single cannot resume from it with 2"):
        read_info(latest(tmp_path)).check(run, strategy, 2, 0)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"batch": 6}, "batch 12, here 6"),
        ({"seed": 1}, "order of the data 0, here 1"),
        ({"strategy": parse("peer_to_peer")}, "strategy 'synchronous', here 'peer_to_peer'"),
    ],
)
def test_a_checkpoint_of_another_run_is_refused(changes, words, tmp_path):
    train("synchronous", tmp_path, 2, workers=2)
    settings = {"strategy": parse("synchronous"), "task": Curve(), "steps": 4, "batch": 12, **changes}
    main = Training(**settings, checkpoints=Checkpoints(folder=tmp_path, resume=latest(tmp_path)))
    with pytest.raises(ConfigurationError, match=words):
        ENGINE.run(main, CLUSTER, workers=2)
    with pytest.raises(ConfigurationError, match="seed 0, here 5"):
        main.check(2, seed=5)


@pytest.mark.multi
@pytest.mark.parametrize("text", ["synchronous:exchange=ring", "parameter_server:servers=2"])
def test_real_processes_go_on(text, tmp_path):
    engine = real_engine()
    simulated = train(text, tmp_path / "simulated", 5, workers=2)
    train(text, tmp_path / "real", 3, workers=2, engine=engine)
    resumed = train(text, tmp_path / "real", 5, workers=2, resume=latest(tmp_path / "real"), engine=engine)
    assert [r.get("losses") for r in resumed.results] == [r.get("losses") for r in simulated.results]
    steps = resumed.logs[0].steps
    assert [mark.step for mark in steps] == [0, 1, 2, 3, 4]
    assert all(before.end <= after.begin for before, after in itertools.pairwise(steps))
