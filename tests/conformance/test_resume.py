"""Tests that, for every strategy, a run resumed from a checkpoint matches an uninterrupted run."""

import itertools
import math
import os
import statistics

import pytest
import torch

from geartrain.checkpoint.files import (
    latest_checkpoint,
    list_checkpoints,
    read_checkpoint_metadata,
)
from geartrain.checkpoint.manager import CheckpointConfig, read_rank_state
from geartrain.common.errors import ConfigurationError
from geartrain.common.written_files import RECORD_FILE
from geartrain.strategies import STRATEGY_REGISTRY, parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import (
    FAMILY_STRATEGIES,
    check_applies,
    is_preset,
    one_per_family,
    real_engine,
    strategy_variants,
    supports_worker_count,
    trainer_cases,
    variant_cases,
    variants_for_check,
)
from tests.conformance.harness import CLUSTER
from tests.conformance.resuming import ENGINE, DropoutTask, history, train
from tests.conformance.tasks import CurveFitTask
from tests.tiers import matrix_case


@pytest.fixture(autouse=True)
def no_waiting_for_the_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


def weights(folder):
    """All tensors of the last checkpoint, of all ranks."""
    saved = read_checkpoint_metadata(latest_checkpoint(folder))
    return tensors([read_rank_state(saved, position, {}) for position in range(len(saved.ranks))])


def tensors(state):
    if isinstance(state, torch.Tensor):
        return [state]
    if isinstance(state, dict):
        return [tensor for value in state.values() for tensor in tensors(value)]
    return [tensor for value in state for tensor in tensors(value)] if isinstance(state, list | tuple) else []


REPEATABLE_VARIANTS = [
    text
    for text in dict.fromkeys([*variants_for_check("resume"), *variants_for_check("resume", 3)])
    if check_applies(parse(text).name, "same_history")
]


def steps_before_checkpoint(text):
    """A method with a warm-up and a period must exchange before the checkpoint and after it, or lost state is moot.

    The others have all of their state after a step or two.
    """
    strategy = parse(text)
    adapts_over_steps = strategy.name in ("mg_wfbp", "sasg") or "tune=true" in text
    return 3 if strategy.effect in ("exact", "lossy") and not adapts_over_steps else 7


@pytest.mark.extended_unless(text=one_per_family(REPEATABLE_VARIANTS))
@pytest.mark.parametrize("text", variant_cases(REPEATABLE_VARIANTS))
def test_resumed_run_matches_uninterrupted(text, tmp_path):
    half = steps_before_checkpoint(text)
    workers = 3 if supports_worker_count(parse(text), 3) else 1
    how = {"workers": workers, "task": DropoutTask(), "every": half}
    whole = train(text, tmp_path / "whole", 2 * half, **how)
    resumed = train(text, tmp_path / "resumed", 2 * half, **how, resume=list_checkpoints(tmp_path / "whole")[0])
    assert resumed.results[0].resumed_from_step == half
    compared = 3 if text == "gossipfl:density=0.5" else 4  # it probes its links on every start, adding traffic
    if "placement=colocated" in text:  # its simulated timings differ after a resume
        compared = 1
    assert history(resumed)[:compared] == history(whole)[:compared]
    mine, other = weights(tmp_path / "resumed"), weights(tmp_path / "whole")
    assert len(mine) == len(other) and all(map(torch.equal, mine, other))


@pytest.mark.extended
def test_resuming_twice_keeps_last_two_checkpoints(tmp_path):
    text = "parameter_server:servers=2"
    whole = train(text, tmp_path / "whole", 9, workers=2)
    train(text, tmp_path / "ended", 3, workers=2)
    train(text, tmp_path / "ended", 7, workers=2, resume=latest_checkpoint(tmp_path / "ended"))
    resumed = train(text, tmp_path / "ended", 9, workers=2, resume=latest_checkpoint(tmp_path / "ended"))
    assert history(resumed) == history(whole)
    names = {path.name for path in (tmp_path / "ended").iterdir()}
    assert names == {RECORD_FILE, "log", "step-00000006", "step-00000008"}


EXACT_RESIZABLE_STRATEGIES = [
    name
    for name, entry in STRATEGY_REGISTRY.items()
    if entry.kind().on_resize != "refused" and check_applies(name, "one_process")
]


@pytest.mark.extended
@pytest.mark.parametrize("name", trainer_cases(EXACT_RESIZABLE_STRATEGIES))
def test_exact_strategy_keeps_losses_after_resize(name, tmp_path):
    """The global batches are the same, so only the summation order differs."""
    exact_variants = [text for text in strategy_variants(name) if parse(text).effect == "exact"]
    for text in [
        text
        for text in exact_variants[:2]
        if supports_worker_count(parse(text), 2) and supports_worker_count(parse(text), 3)
    ]:
        folder = tmp_path / text
        whole = train(text, folder / "whole", 8, workers=3, every=0)
        train(text, folder / "ended", 4, workers=2, every=4)
        resumed = train(text, folder / "ended", 8, workers=3, every=0, resume=latest_checkpoint(folder / "ended"))
        assert [len(result.losses) for result in resumed.results[:3]] == [4, 4, 4]
        for mine, other in zip(resumed.results[:3], whole.results[:3], strict=True):
            assert mine.losses == pytest.approx(other.losses[4:], rel=1e-4)


RESIZABLE_STRATEGIES = [
    name
    for name, entry in STRATEGY_REGISTRY.items()
    if entry.kind().on_resize != "refused" and check_applies(name, "resume")
]
RESIZED_VARIANTS = [
    *(strategy_variants(name)[0] for name in RESIZABLE_STRATEGIES),
    # Each has a round in flight when it is saved.
    "diloco:period=2,delay=1,codec=int8,error_feedback=true",
    "local_sgd:period=4,fragments=2,delay=2,codec=low_rank,rank=1,outer_optimizer=adam",
]


def is_resized_in_ci(text, after):
    """CI shrinks one strategy per family, and the inexact ones but presets. The test above grows the exact ones."""
    strategy = parse(text)
    if after == 3:
        return strategy.name in FAMILY_STRATEGIES and strategy.effect != "exact"
    return strategy.name in FAMILY_STRATEGIES or (strategy.effect != "exact" and not is_preset(text))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("text", "before", "after"),
    [
        matrix_case(text, before, after, in_ci=is_resized_in_ci(text, after))
        for text in RESIZED_VARIANTS
        for before, after in [(2, 3), (3, 2)]
    ],
)
def test_resized_run_keeps_training_progress(text, before, after, tmp_path):
    """The next global batch is the same. Its loss is only close, because replicas may have diverged."""
    whole = train(text, tmp_path / "whole", 5, workers=before, every=4)
    resumed = train(text, tmp_path / "resumed", 6, workers=after, every=4, resume=latest_checkpoint(tmp_path / "whole"))
    losses = [result.losses for result in resumed.results[:after]]
    assert all(len(each) == 2 and all(map(math.isfinite, each)) for each in losses)
    if not parse(text).requirements.dynamic_batch_size:
        expected = statistics.fmean(result.losses[4] for result in whole.results[:before])
        assert statistics.fmean(each[0] for each in losses) == pytest.approx(expected, rel=0.1)


def test_unsupported_resize_raises(tmp_path):
    train("single", tmp_path, 2, workers=1)
    strategy = parse("single")
    run = Trainer(strategy=strategy, task=CurveFitTask(), steps=4, batch=12).resume_compatibility_fields(0)
    with pytest.raises(ConfigurationError, match=r"1 worker.*single.*\b2\b"):
        read_checkpoint_metadata(latest_checkpoint(tmp_path)).check_resumable(run, strategy, 2, 0)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"batch": 6}, "batch 12, here 6"),
        ({"seed": 1}, "data order 0, here 1"),
        ({"strategy": parse("peer_to_peer")}, "strategy 'ddp', here 'peer_to_peer'"),
    ],
)
def test_checkpoint_from_different_run_raises(changes, words, tmp_path):
    train("ddp", tmp_path, 2, workers=2)
    settings = {"strategy": parse("ddp"), "task": CurveFitTask(), "steps": 4, "batch": 12, **changes}
    main = Trainer(**settings, checkpoints=CheckpointConfig(folder=tmp_path, resume=latest_checkpoint(tmp_path)))
    with pytest.raises(ConfigurationError, match=words):
        ENGINE.run(main, CLUSTER, workers=2)
    with pytest.raises(ConfigurationError, match="seed 0, here 5"):
        main.check(2, seed=5)


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize("text", ["ddp:exchange=ring", "parameter_server:servers=2"])
def test_real_engine_resumes(text, tmp_path):
    engine = real_engine()
    simulated = train(text, tmp_path / "simulated", 5, workers=2)
    train(text, tmp_path / "real", 3, workers=2, engine=engine)
    resumed = train(text, tmp_path / "real", 5, workers=2, resume=latest_checkpoint(tmp_path / "real"), engine=engine)
    assert [r and r.losses for r in resumed.results] == [r and r.losses for r in simulated.results]
    steps = resumed.logs[0].steps
    assert [mark.step for mark in steps] == [0, 1, 2, 3, 4]
    assert all(before.end <= after.begin for before, after in itertools.pairwise(steps))
