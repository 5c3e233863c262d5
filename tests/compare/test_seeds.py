"""Seeds, the learning-rate search, figures, whole periods and the choice of a winner."""

import json

import numpy as np
import pytest
import torch

import geartrain as gt
from geartrain.cli.main import main
from geartrain.common.errors import ConfigurationError
from geartrain.compare.compare import parse_seeds
from geartrain.compare.runner import run_grid
from geartrain.reports.loader import read_trace
from geartrain.reports.timeline import build_timeline
from tests.compare.fakes import (
    FakeEngine,
    FakeLossyStrategy,
    FakeTimedStrategy,
    RecordingProgress,
    grid,
    reach_target,
)
from tests.core.task.parts import INPUTS, LABELS, make_task


def compare(lr=0.01, **options):
    inputs = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
    task = gt.Task(
        model=lambda: torch.nn.Linear(4, 1),
        train_data=torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True)),
        loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=lr),
        lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.OneCycleLR(optimizer, lr, total_steps=100),
    )
    defaults = {"strategies": "ddp", "cluster": "ethernet-1g", "workers": 2, "batch": 8, "steps": 6, "jobs": 1}
    return gt.compare(task=task, **defaults | options)


SEARCH = {"seeds": [1, 2], "lr_scales": [1, 10, 1e20]}


@pytest.fixture(scope="module")
def search(tmp_path_factory):
    return compare(**SEARCH, out=tmp_path_factory.mktemp("search"))


def test_search_reports_the_statistics_of_separate_runs_at_the_best_learning_rate(search):
    losses = [compare(lr=0.1, seeds=[seed]).results[0].final_loss for seed in (1, 2)]
    selected = [row for row in search.records() if row["selected"]]
    assert [(row["lr_scale"], row["seed"]) for row in selected] == [(10, 1), (10, 2)]
    assert selected[0]["final_loss_mean"] == pytest.approx(np.mean(losses))
    assert f"+/- {np.std(losses, ddof=1):.2f}" in repr(search)
    assert search.results[-1].error and not search.failed


def test_band_is_one_standard_deviation_and_survives_resume(search):
    losses = [run.final_loss for run in search.best_entries[0].runs]
    resumed = compare(**SEARCH, out=search.grid.options.out, resume=True)
    assert resumed.results[0].from_cache
    for comparison in (search, resumed):
        datasets = comparison.plot(x="step").chart.to_dict()["datasets"].values()
        band = next(rows for rows in datasets if "y2" in rows[0])
        assert band[-1]["y2"] == pytest.approx(np.mean(losses) + np.std(losses, ddof=1))


@pytest.mark.extended
def test_timeline_and_bytes_show_when_a_periodic_strategy_communicates(tmp_path):
    comparison = compare(strategies=["diloco:period=30", "parameter_server"], steps=34, out=tmp_path)
    diloco, server = comparison.results
    timeline = build_timeline(read_trace(diloco), diloco.nodes.ranks, 1000)
    assert timeline.description.startswith("steps 29 to 31") and all(row.in_flight for row in timeline.rows)
    assert (
        diloco.traffic.cumulative_bytes[29]
        == 0
        < diloco.traffic.cumulative_bytes[30]
        == diloco.traffic.cumulative_bytes[34]
    )
    # The server sends about as much as it receives.
    assert server.traffic.cumulative_bytes[34] == pytest.approx(
        sum(rank["bytes_sent"] for rank in server.nodes.ranks), rel=0.1
    )


def test_latex_table_is_saved_with_the_winner_in_bold(tmp_path):
    strategies = (FakeTimedStrategy(time=2.0), FakeTimedStrategy(time=1.0))
    comparison = run_grid(grid(strategies=strategies, out=tmp_path), RecordingProgress())
    (bold,) = [line for line in (tmp_path / "compare.tex").read_text().splitlines() if "textbf" in line]
    assert bold.startswith(rf"\textbf{{{comparison.verdicts[0].winner}}}")


@pytest.mark.extended
def test_command_line_repeats_runs_and_plots(tmp_path, capsys):
    command = "compare --task digits --strategies ddp --workers 2 --cluster ethernet-1g --steps 3 --jobs 1 --json"
    with pytest.raises(SystemExit, match=r"^0$"):
        main([*command.split(), "--seeds", "3,4", "--lr-scales", "2", "--plot", str(tmp_path / "a.svg")])
    rows = json.loads(capsys.readouterr().out)["runs"]
    assert [row["seed"] for row in rows] == [3, 4] and rows[0]["final_loss_std"] > 0
    assert "mark-area" in (tmp_path / "a.svg").read_text()


@pytest.mark.parametrize(
    "options", [{"seeds": 0}, {"seeds": []}, {"seeds": [1, 1]}, {"seeds": [-1]}, {"lr_scales": [0]}], ids=str
)
def test_invalid_lists_raise(options):
    with pytest.raises(ConfigurationError, match=next(iter(options))):
        compare(**options)


def test_seeds_are_a_count_or_a_list():
    assert [parse_seeds(given) for given in (3, "2", "4,7", "7,", [7])] == [(0, 1, 2), (0, 1), (4, 7), (7,), (7,)]


@pytest.mark.parametrize(("period", "steps"), [(60, None), (4, 8)])
def test_periodic_strategy_is_timed_over_whole_periods(period, steps):
    result = compare(strategies=f"diloco:period={period}", steps=steps).results[0]
    assert result.traffic.bytes_sent_per_rank == pytest.approx(result.timing.analytical["sent"][0]["nbytes"])


def test_run_shorter_than_its_period_is_not_ranked():
    comparison = compare(strategies=["ddp", "diloco:period=100"])
    assert comparison.verdicts[0].scope.ranked == ("ddp",) and "101 steps or more" in repr(comparison)


@pytest.mark.parametrize(
    ("lossy", "exact", "expected"),
    [
        ((None, None), (None, None), ("not checked", None)),
        ((9, 10), (4, 5), ("winner", "fake:time=2,nbytes=1000")),
        ((1, None), (4, 5), ("not checked", None)),
        ((2, 5), (4, 5), ("no winner", None)),
    ],
)
def test_time_to_target_decides_among_strategies_that_change_learning(lossy, exact, expected):
    def reach(trainer, workers, run):
        reach_target(run, (lossy if trainer.strategy.effect == "lossy" else exact)[trainer.seed])
        run.logs[0].steps[0].values["loss"] += trainer.seed  # seeds that train alike would count as one

    strategies = (FakeLossyStrategy(), FakeTimedStrategy(time=2.0))
    comparison = run_grid(grid(engine=FakeEngine(reach), strategies=strategies, seeds=(0, 1)), RecordingProgress())
    (verdict,) = comparison.verdicts
    assert (verdict.outcome, verdict.winner) == expected


def test_target_that_the_untrained_model_meets_is_rejected():
    task = make_task(eval_data=[(INPUTS[0], LABELS[0])], metrics=lambda model, batch: {"distance": 5.0})
    with pytest.raises(ConfigurationError, match=r"already meets(.|\n)*lower_is_better=\['distance'\]"):
        gt.compare(task=task, strategies="ddp", workers=1, target_metric=0.2)
