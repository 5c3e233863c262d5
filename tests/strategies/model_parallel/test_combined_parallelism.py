"""Tests of 2D parallelism on a device mesh: resuming, and running on real processes."""

import pytest

from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import resume, train
from tests.conformance.test_conformance import equal
from tests.strategies.model_parallel.pipelines import PairedLinearTask
from tests.tiers import matrix_case

COMBINATIONS = ["fsdp:tp=2", "pipeline:pp=2,tp=2", "pipeline:pp=2,fsdp=true"]


@pytest.mark.extended
# CI's cases have all three axes between them.
@pytest.mark.parametrize("text", [matrix_case(text, in_ci="fsdp" in text) for text in COMBINATIONS])
def test_resumes_exactly(text):
    whole = train(SIMULATED, parse(text), PairedLinearTask(), 4, steps=2)
    saved = train(SIMULATED, parse(text), PairedLinearTask(), 4, steps=1)
    rest = resume(SIMULATED, parse(text), PairedLinearTask(), 4, steps=1, saved=saved)
    for before, after, full in zip(saved, rest, whole, strict=True):
        assert before["losses"] + after["losses"] == full["losses"]
        assert equal(after["weights"], full["weights"])


@pytest.mark.extended
@pytest.mark.multi
# In CI, execution/test_layouts.py combines the other pairs of axes on real processes.
@pytest.mark.parametrize("text", [matrix_case(text, in_ci="fsdp" not in text) for text in COMBINATIONS])
def test_real_run_matches_simulation(text):
    """No sum has more than two terms, so that their order does not matter."""
    real, simulated = (
        train(engine, parse(text), PairedLinearTask(), 4, steps=2) for engine in (real_engine(), SIMULATED)
    )
    for mine, other in zip(real, simulated, strict=True):
        assert mine["losses"] == other["losses"]
        assert equal(mine["weights"], other["weights"])
