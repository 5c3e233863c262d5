"""Runs the notebook for Colab and Kaggle on the CPU. Its cells are plain Python, so this needs no Jupyter."""

import json
import re
import sys

import pytest

from tests.docs.pages import ROOT
from tests.job_server import require_nats_server

# The doctor's own tests train with every family, and run every trial.
GEARTRAIN_WITH_ONE_FAMILY = """
import importlib, sys
from geartrain.cli.main import main
if sys.argv[1] == "doctor":
    self_test = importlib.import_module("geartrain.cli.doctor.self_test")
    self_test.list_families = lambda: {"data parallel": "ddp"}
    self_test.TRIALS.clear()
main()
"""


@pytest.mark.newest_torch
@pytest.mark.multi
@pytest.mark.timeout(600)
def test_notebook_reports_the_doctor_two_nodes_and_predictions(workdir):
    require_nats_server()
    notebook = json.loads((ROOT / "examples" / "first_gpu_run.ipynb").read_text())
    cheaper = {"GEARTRAIN": [sys.executable, "-c", GEARTRAIN_WITH_ONE_FAMILY], "STEPS": 6, "BATCH_SIZES": [4]}
    names = {}
    for cell in notebook["cells"]:
        if cell["cell_type"] == "code":
            exec("".join(cell["source"]), names)
            names.update(cheaper)

    report = names["report"]
    assert "Traceback" not in report and "gt1-" not in report, report
    assert "Passed" in report and "is verified" in report
    alone, two_nodes = map(float, re.findall(r"s   held-out loss (\S+)", report))
    assert alone < 4.4 and two_nodes == pytest.approx(alone, rel=1e-3)  # it starts at 4.6
    measured, predicted = map(float, re.search(r"measured +(\S+) ms +predicted +(\S+) ms", report).groups())
    assert measured > 0 and predicted > 0
