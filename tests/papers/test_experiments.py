"""Every paper's experiment runs, and its recorded result is current and complete."""

import json
import re
from dataclasses import replace

import pytest

import geartrain as gt
from geartrain.papers import readme
from geartrain.papers.catalog import record_path, recorded_fingerprint, recorded_verdicts
from geartrain.papers.readme import paper_names
from geartrain.papers.result import Reproduction
from geartrain.papers.shared.checks import UNQUANTIFIED_GAIN
from geartrain.papers.shared.lab import FullSizeJob, Lab, TrainedRuns, TrainingJob
from geartrain.simulator.progress_display import make_progress
from geartrain.strategies import STRATEGY_REGISTRY
from tests.cli.calls import run_cli
from tests.paper_fingerprints import explain_changes, run_short_form
from tests.paper_records import encode
from tests.papers.outside.recorded import outputs_path
from tests.run_results import make_result

RECORDED = {result.name: result for result in recorded_verdicts().results}


def test_42_papers_are_recorded():
    assert list(RECORDED) == paper_names()
    assert len({re.search(r"arXiv\s(\d+\.\d+)", result.paper.citation)[1] for result in RECORDED.values()}) == 42


@pytest.mark.parametrize("name", paper_names())
def test_recorded_result_is_current_and_complete(name):
    result = RECORDED[name]
    assert encode(result, recorded_fingerprint(name)) == record_path(name).read_bytes()
    assert set(result.paper.strategies) <= set(STRATEGY_REGISTRY)
    assert max(map(len, result.details().splitlines())) <= 80
    chart = result.plot().chart.to_dict(validate=False)
    subtitle = " ".join(chart["title"]["subtitle"])
    assert chart["vconcat"] and subtitle.startswith(result.effect_with_scope)
    check = result.findings.weakest_check
    assert check.published == UNQUANTIFIED_GAIN or check.published in subtitle


def test_fidelity_changes_without_a_new_record(monkeypatch, tmp_path):
    result = RECORDED["gear-training"]
    assert result.as_json()["fidelity"] == "our reading"
    text = (readme.paper_folder(result.name) / "README.md").read_text(encoding="utf-8")
    text = text.replace("Fidelity: our reading", "Fidelity: matches outside code\n- Matching part: gears only")
    monkeypatch.setattr(readme, "PAPERS_FOLDER", tmp_path)
    changed = tmp_path / "gear_training" / "README.md"
    changed.parent.mkdir()
    changed.write_text(text, encoding="utf-8")
    with pytest.raises(ValueError, match="Outside code"):
        result.as_json()
    changed.write_text(text + "\n## Outside code\n\nOurs matches Gearbox.\n", encoding="utf-8")
    assert result.as_json()["fidelity"] == "matches outside code"
    assert "Gearbox" in str(result.details())
    assert result.fidelity_with_part == "matches outside code: gears only"


def test_papers_claim_a_match_only_with_recorded_outputs():
    matching = {name for name, result in RECORDED.items() if result.fidelity == "matches outside code"}
    assert matching == {name for name in RECORDED if outputs_path(name.replace("-", "_")).is_file()}


def test_no_verdict_rests_on_one_seed():
    for result in RECORDED.values():
        assert all(check.seeds != 1 or check.limitation for check in result.findings.claimed_checks), result.name


def test_progress_claims_no_total(capsys):
    with make_progress(True, 0) as reporter:
        lab = Lab("short", reporter)
        for name in ("first", "second"):
            with lab.stage(name):
                pass
    assert re.findall(r"\d+", capsys.readouterr().err) == ["1", "2"]


@pytest.mark.extended
@pytest.mark.parametrize("name", paper_names())
def test_short_form_runs_and_has_the_recorded_fingerprint(name):
    result, fingerprint = run_short_form(name)
    text = json.dumps(result.as_json(), allow_nan=False)
    assert repr(Reproduction.from_json(text)) == repr(result)
    assert result.plot().chart.to_dict(validate=False)["vconcat"]
    if changes := explain_changes(name, recorded_fingerprint(name), fingerprint):
        pytest.fail(changes, pytrace=False)


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", paper_names())
def test_command_gives_the_recorded_verdict(name, tmp_path, capsys):
    code, out, _ = run_cli(capsys, "reproduce", name, "--json", "--out", str(tmp_path))
    assert code == 0
    rerun = Reproduction.from_json(out).findings
    for check, recorded in zip(rerun.claimed_checks, RECORDED[name].findings.claimed_checks, strict=True):
        assert check.effect == recorded.effect, check.name
    assert (tmp_path / "figure.svg").stat().st_size > 1000


def test_job_matches_a_published_throughput():
    job = FullSizeJob(workload="alexnet", cluster="ethernet-10g", workers=4, batch=256).with_throughput(1000)
    assert Lab("default").simulate(job.alone(), "single").throughput == pytest.approx(1000)


@pytest.mark.extended
def test_steps_to_a_later_target_equal_those_of_early_stopping():
    job = TrainingJob(task="digits", workers=1, batch=64, steps=40, evaluate_every=5)
    lab = Lab("default")
    runs = lab.train(job, "ddp")
    options = {"task": "digits", "cluster": job.cluster, "workers": 1, "batch": 64, "steps": 40, "evaluate_every": 5}
    (stopped,) = gt.compare(strategies="ddp", target_metric=0.3, jobs=1, **options).results
    assert (
        runs.steps_to_reach(0.3) == pytest.approx([stopped.quality.steps_to_target])
        and stopped.quality.steps_to_target < 40
    )
    assert runs.steps_to_reach(1.0) == [float("inf")]
    early = lab.train(replace(job, target_metric=0.3), "ddp")
    assert early.steps_to_reach(0.3) == runs.steps_to_reach(0.3)
    assert (early.runs[0].steps, early.runs[0].setup.max_steps, runs.runs[0].setup.max_steps) == (stopped.steps, 40, 40)


def test_steps_to_several_targets_are_interpolated_and_averaged():
    evaluations = {10: {"accuracy": 0.2}, 20: {"accuracy": 0.6}, 30: {"accuracy": 0.4}}
    run = make_result(strategy="ddp", evaluations=evaluations, steps=40, metrics={"accuracy": 0.8})
    runs = TrainedRuns([run])
    assert runs.steps_to_reach(0.4) == pytest.approx([15])
    assert runs.steps_to_reach(0.4, 0.7) == pytest.approx([(15 + 37.5) / 2])
    assert runs.steps_to_reach(0.4, 0.9) == [float("inf")]


def test_divergence_is_a_result():
    job = TrainingJob(task="digits", workers=1, batch=16, steps=8, lr_scale=1e30)
    runs = Lab("default").train(job, "ddp")
    assert runs.steps_to_reach(0.9) == [float("inf")] and str(runs.metrics) == "[nan]"
