"""The scale models have their papers' proportions, and their recorded times are current."""

from dataclasses import replace
from statistics import fmean

import pytest

from geartrain.papers.catalog import recorded_result
from geartrain.papers.readme import paper_folder
from geartrain.papers.shared.measurement import ScaleModel, read_setting
from geartrain.papers.shared.scale_model import REPEATS, time_step
from tests.paper_measurements import MEASURED_PAPERS
from tests.tiers import matrix_case

SPEEDUPS = {
    "cocod-sgd": (3.27, 2.27),
    "comm-survey": (1.56, 1.38),
    "dasgd": (1.23, 1.16),
    "daso": (3.6, 2.63),
    "dear": (1.132, 1.01),
    "dreamddp": (2.86, 2.21),
    "dt-fm": (1.92, 1.13),
    "paro": (1.17, 1.17),
    "pbox": (1.39, 1.02),
    "spp": (1.01, 0.682),
    "stanza": (19.2, 8.29),
    "switchml": (1.47, 0.982),
}
"""The measured speedups of the method and of the simple alternative. After measuring again, update this."""

SEQUENTIAL = ScaleModel(
    ratio=3,
    source="chosen",
    seconds=1,
    workers=2,
    methods={"sequential": "ddp:bucket_size=none,overlap=false"},
)


@pytest.mark.parametrize("name", MEASURED_PAPERS)
def test_record_has_the_papers_setting_and_the_expected_values(name):
    result = recorded_result(name)
    steps = result.measured_steps
    assert steps.setting == read_setting(paper_folder(name))
    assert [len(steps.measured[label]) for label in steps.setting.methods] == [REPEATS] * len(steps.simulated)
    row = result.row()
    assert (row["measured_value"], steps.speedup(steps.alternative).value) == pytest.approx(SPEEDUPS[name], rel=0.005)
    assert row["measured_low"] < row["measured_value"] < row["measured_high"]


@pytest.mark.parametrize("name", MEASURED_PAPERS)
def test_a_large_error_of_the_simulator_is_explained(name):
    result = recorded_result(name)
    steps = result.measured_steps
    for label, runs in steps.measured.items():
        if not 1 / 1.2 < fmean(runs) / steps.simulated[label] < 1.2:
            assert label in (result.paper.real_speed or "")


@pytest.mark.extended
@pytest.mark.parametrize("name", [matrix_case(name, in_ci=name in ("dear", "stanza")) for name in MEASURED_PAPERS])
def test_recorded_simulation_is_current(name):
    steps = recorded_result(name).measured_steps
    simulated = {label: time_step(steps.setting, label, "simulated") for label in steps.setting.methods}
    assert simulated == pytest.approx(steps.simulated, rel=0.01), f"run `python -m tests.paper_measurements {name}`"


@pytest.mark.extended
@pytest.mark.parametrize("changes", [{}, {"workers": 4, "layers": 2, "positions": 8, "dense": (256, 512, 10)}])
def test_a_step_without_overlap_has_the_requested_times(changes):
    setting = replace(SEQUENTIAL, **changes)
    assert time_step(setting, "sequential", "simulated") == pytest.approx(1, rel=0.02)
    compute_only = replace(setting, ratio=1e-4, seconds=0.25)
    assert time_step(compute_only, "sequential", "simulated") == pytest.approx(0.25, rel=0.03)


@pytest.mark.emu
@pytest.mark.multi
def test_real_processes_wait_for_their_layers_and_links():
    """A busy host only adds time, so there is no upper limit. Without the sleeps, a step would take 0.75 s."""
    assert time_step(SEQUENTIAL, "sequential", "emulated") > 0.95


@pytest.mark.emu
@pytest.mark.multi
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", MEASURED_PAPERS)
def test_real_processes_give_the_recorded_times(name):
    steps = recorded_result(name).measured_steps
    for label, runs in steps.measured.items():
        assert time_step(steps.setting, label, "emulated") == pytest.approx(fmean(runs), rel=0.2), label
