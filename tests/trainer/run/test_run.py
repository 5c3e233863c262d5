"""Tests of `Run` argument conversion, defaults and validation."""

from dataclasses import FrozenInstanceError, replace
from pathlib import Path

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import ConfigurationError, PlacementError, StrategyError, UnknownNameError
from geartrain.simulator.cluster import dump_cluster, load_cluster
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.models.workloads import get_workload

ROOT = Path(__file__).parents[3]


def test_names_objects_and_paths_make_equal_runs(tmp_path):
    path = tmp_path / "mine.toml"
    path.write_text(dump_cluster(load_cluster("ethernet-10g")))
    named = gt.Run(workload="alexnet", cluster="ethernet-10g", strategy="dasgd:period=8", workers=2)
    given = gt.Run(workload=get_workload("alexnet"), cluster=path, strategy=gt.DaSGD(period=8), workers=2, batch=64)
    assert named == given and hash(named) == hash(given)
    assert len({gt.Run(task="digits", workers=2), gt.Run(task="digits", workers=2)}) == 1


def test_defaults():
    run = gt.Run(workload="alexnet", workers=4)
    assert (run.batch, run.strategy, run.engine, run.compute) == (128, gt.DDP(), "simulated", "fitted")
    assert gt.Run(workload="alexnet", workers=1).strategy == gt.Single()
    assert gt.Run(task="digits", workers=2).compute == "measured"  # this machine has no data sheet
    assert gt.Run(task="digits", workers=2, cluster="ethernet-1g").compute == "fitted"
    assert gt.Run(task="digits", workers=2, engine="real").compute is None


def test_run_is_immutable():
    run = gt.Run(task="digits", cluster="ethernet-1g", workers=2)
    with pytest.raises(FrozenInstanceError):
        run.workers = 3
    other = replace(run, workers=4, strategy="local_sgd", compute="constant:1 us")
    assert repr(other) == (
        "Run(task='digits', cluster='ethernet-1g', strategy='local_sgd', workers=4, batch=64, compute='constant:1 us')"
    )


class Small(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.example_input_array = torch.nn.Linear(8, 4), torch.zeros(1, 8)

    def forward(self, rows):
        return self.layer(rows)


def test_module_is_accepted_as_workload():
    run = gt.Run(workload=Small(), cluster="ethernet-1g", workers=2)
    assert (run.workload.name, run.workload.num_parameters) == ("Small", 36)
    assert run.predict().bytes_per_rank == 36 * 4


@pytest.mark.parametrize(
    ("given", "options"),
    [
        ({}, {"task", "workload"}),
        ({"task": "digits", "workload": "vgg16"}, {"task", "workload"}),
        ({"task": "digits", "workers": 0}, {"workers"}),
        ({"task": "digits", "batch": 0}, {"batch"}),
        ({"task": "vgg16"}, {"task", "workload"}),
        ({"workload": "vgg16", "engine": "real"}, {"workload", "engine", "task"}),
        ({"task": "digits", "engine": "emulated"}, {"engine", "cluster"}),
        ({"task": "digits", "engine": "real", "cluster": "ethernet-1g"}, {"engine", "cluster"}),
        ({"task": "digits", "engine": "real", "compute": "roofline"}, {"engine", "compute"}),
    ],
)
def test_conflicting_arguments_are_named(given, options):
    with pytest.raises(ConfigurationError) as caught:
        gt.Run(**{"workers": 2, **given})
    assert {option.name for option in caught.value.options} == options


@pytest.mark.parametrize("name", ["workers", "cluster", "strategy", "task", "workload", "compute"])
def test_argument_of_the_wrong_type_is_named(name):
    subject = {} if name == "workload" else {"task": "digits"}
    with pytest.raises(ConfigurationError, match=rf"^{name} is 2\.5, of type float"):
        gt.Run(**{"workers": 2, **subject, name: 2.5})


@pytest.mark.parametrize(("name", "value"), [("workload", "resnet5O"), ("engine", "rael"), ("compute", "magic")])
def test_unknown_name_raises(name, value):
    with pytest.raises(UnknownNameError) as caught:
        gt.Run(**{"workers": 2, "workload": "vgg16", name: value})
    assert caught.value.given == value


def test_workload_cannot_be_measured():
    with pytest.raises(ConfigurationError, match="'measured'"):
        gt.Run(workers=2, workload="vgg16", compute="measured")


def test_infeasible_prediction_raises():
    with pytest.raises(PlacementError):
        gt.Run(workload="alexnet", cluster=ROOT / "examples/clusters/two-sites.toml", workers=1000).predict()
    with pytest.raises(StrategyError, match="trains in one process"):
        gt.Run(workload="alexnet", cluster="ethernet-1g", strategy="single", workers=2).predict()


def test_compute_may_be_an_object():
    half = gt.Run(workload="alexnet", cluster="ethernet-1g", workers=1, compute=Roofline(0.5)).predict()
    assert half.spec.compute_model == Roofline(0.5)
