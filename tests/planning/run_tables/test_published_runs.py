"""Guards the accuracy of predictions with three random runs of one model per source, cited in `repo` and `path`."""

from pathlib import Path

import pytest

from geartrain.planning.run_tables.columns import read_run_table
from geartrain.planning.run_tables.predictions import predict_rows
from geartrain.planning.run_tables.scores import accuracy_by_data_source


@pytest.mark.extended
def test_predictions_match_published_gpu_runs():
    rows = read_run_table(Path(__file__).with_name("published_runs.csv"))
    scores = accuracy_by_data_source(rows, predict_rows(rows))
    overall = scores.pop("all")
    assert overall.predicted == len(rows)
    assert overall.median_error < 0.06 < overall.baseline_median_error
    assert overall.p90_error < 0.2
    assert overall.ran_and_fit > 0.9
    # Two of the three Aleph Alpha runs happen to be among its worst predicted.
    assert {source: score.median_error for source, score in scores.items() if score.median_error > 0.25} == {}
