"""Every paper's experiment runs, and its recorded result is current and complete."""

import json
import re
from dataclasses import replace

import pytest

import geartrain as gt
from geartrain.papers.catalog import load_experiment, record_path, recorded_fingerprint, recorded_papers
from geartrain.papers.readme import paper_names, read_readme
from geartrain.papers.result import Reproduction
from geartrain.papers.shared.lab import FullSizeJob, Lab, TrainedRuns, TrainingJob
from geartrain.simulator.progress_display import make_progress
from geartrain.strategies import STRATEGY_REGISTRY
from geartrain.trainer.run.arguments import resolve_strategy
from tests.cli.calls import run_cli
from tests.paper_fingerprints import explain_changes, run_short_form
from tests.paper_records import encode
from tests.papers.outside.recorded import outputs_path
from tests.printed_text import without_table_rows
from tests.run_results import make_result

RECORDED = {result.name: result for result in recorded_papers().results}


def test_42_papers_are_recorded():
    assert list(RECORDED) == paper_names()
    assert len({re.search(r"arXiv\s(\d+\.\d+)", result.paper.citation)[1] for result in RECORDED.values()}) == 42


@pytest.mark.parametrize("name", paper_names())
def test_recorded_result_is_current_and_complete(name):
    result = RECORDED[name]
    assert encode(result, recorded_fingerprint(name)) == record_path(name).read_bytes()
    assert set(result.paper.strategies) <= set(STRATEGY_REGISTRY)
    assert max(map(len, without_table_rows(result.details().splitlines()))) <= 80
    assert len(str(result).splitlines()) <= 20
    chart = result.plot().chart.to_dict(validate=False)
    assert chart["vconcat"] and result.findings.basis in chart["title"]["subtitle"][0]
    assert all(estimate.seeds != 1 for estimate in result.findings.estimates)


# Ours, the nearest simple baseline's, and the basis. After regenerating a record, check that the
# words of its README's finding and advice still hold, and update this.
ROWS = {
    "abs-sgd": (1.36, 1, "simulated"),
    "ad-psgd-spectral": (1.05, 1.05, "measured"),
    "adascale": (0.883, 0.554, "measured"),
    "ampnet": (1.49, 1, "simulated"),
    "apam": (10, 9.61, "predicted"),
    "cocod-sgd": (2.25, 2.28, "simulated"),
    "dasgd": (99.5, 93.6, "predicted"),
    "daso": (0.996, 1, "predicted"),
    "dear": (1.2, 1.09, "predicted"),
    "distgnn": (52.3, 1, "simulated"),
    "dpsgd-hybrid": (2.45, 2.88, "simulated"),
    "dreamddp": (2.76, 2.33, "simulated"),
    "dt-fm": (2.03, 1.29, "predicted"),
    "galvatron": (5.45, 5.42, "predicted"),
    "gear-training": (2.96, 2.03, "simulated"),
    "gen-async": (0.885, 0.887, "measured"),
    "gossipfl": (1.5, 1.86, "simulated"),
    "hybridsgd": (4.85, 2.13, "predicted"),
    "kaldi-ng-sgd": (2.48, 0.367, "predicted"),
    "manycore-snn": (0.712, 1, "simulated"),
    "msann": (4.57, 3.5, "measured"),
    "msfusion": (1.72, 2.53, "measured"),
    "one-weird-trick": (7.28, 7.79, "predicted"),
    "osdp": (1.84, 2.49, "predicted"),
    "paro": (1.23, 1.19, "predicted"),
    "pbox": (1.66, 1.15, "predicted"),
    "pc-asgd": (1.38, 1.38, "measured"),
    "ps-p2p-ring": (8.15, 8.35, "measured"),
    "sasg": (1.13, 1.01, "measured"),
    "spp": (2.95, 2.94, "predicted"),
    "stanza": (21, 7.6, "predicted"),
    "streams": (1.52, 1.49, "simulated"),
    "switchml": (1.91, 1, "predicted"),
    "symsgd": (6.9, 2.66, "simulated"),
}


@pytest.mark.parametrize("name", paper_names())
def test_row_has_the_expected_values(name):
    row = RECORDED[name].row()
    *values, basis = ROWS.get(name, (None, None, "predicted"))  # The others are studies.
    assert row["basis"] == basis
    if name in ROWS:
        assert [row["value"], row["baseline_value"]] == pytest.approx(values, rel=0.005)
    else:
        assert [row["value"], row["baseline_value"]] == values
    if row["seeds"]:
        assert row["low"] < row["value"] < row["high"]


def test_papers_claim_a_match_only_with_recorded_outputs():
    matching = {name for name, result in RECORDED.items() if result.paper.outside_code}
    assert matching == {name for name in RECORDED if outputs_path(name.replace("-", "_")).is_file()}


def test_progress_claims_no_total(capsys):
    with make_progress(True, 0) as reporter:
        lab = Lab("short", reporter)
        for name in ("first", "second"):
            with lab.stage(name):
                pass
    assert re.findall(r"\d+", capsys.readouterr().err) == ["1", "2"]


@pytest.fixture
def used_strategies(monkeypatch):
    """The names of the strategies that an experiment trains or times. The probes of a fingerprint do not count."""
    names = set()

    def spy(owner, attribute, position):
        original = getattr(owner, attribute)

        def note_and_call(*args, **kwargs):
            names.add(resolve_strategy(args[position]).name)
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, attribute, note_and_call)

    spy(Lab, "train", 2)
    spy(FullSizeJob, "spec", 1)
    spy(load_experiment("gnn-characterization"), "simulate_graph_steps", 2)
    return names


@pytest.mark.extended
@pytest.mark.parametrize("name", paper_names())
def test_short_form_runs_its_strategies_and_has_the_recorded_fingerprint(name, used_strategies):
    result, fingerprint = run_short_form(name)
    assert set(result.paper.strategies) - used_strategies == set(read_readme(name).untested_strategies)
    text = json.dumps(result.as_json(), allow_nan=False)
    assert repr(Reproduction.from_json(text)) == repr(result)
    assert result.plot().chart.to_dict(validate=False)["vconcat"]
    if changes := explain_changes(name, recorded_fingerprint(name), fingerprint):
        pytest.fail(changes, pytrace=False)


def compared_estimates(findings):
    return [findings.headline] if findings.headline else findings.others


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", paper_names())
def test_command_gives_the_recorded_row(name, tmp_path, capsys):
    code, out, _ = run_cli(capsys, "reproduce", name, "--json", "--out", str(tmp_path))
    assert code == 0
    rerun = Reproduction.from_json(out).findings
    recorded = RECORDED[name].findings
    assert rerun.basis == recorded.basis
    for ours, theirs in zip(compared_estimates(rerun), compared_estimates(recorded), strict=True):
        if theirs.seeds:  # Another processor rounds differently, which acts like other seeds.
            assert ours.interval.low <= theirs.interval.high and theirs.interval.low <= ours.interval.high, ours.name
        else:
            assert ours.value == pytest.approx(theirs.value, rel=0.01), ours.name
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
