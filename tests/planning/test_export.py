"""A plan exported as a command or JSON parses back to the same strategy."""

import dataclasses
import shlex

import pytest

from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.planning.export import ModelAndClusterNames, as_command, as_json
from geartrain.planning.types import Plan
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.prediction.analytical import predict
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from tests.planning import builders

NAMES = ModelAndClusterNames(kind="workload", model_name="resnet18", cluster="ethernet-10g")
STRATEGIES = [
    "ddp",
    "ddp:overlap=false,bucket_size=none",
    "dear:bucket_size=50MiB,exchange=ring",
    "parameter_server:servers=3,placement=colocated,overlap=true",
    "top_k:density=0.001",
    "mg_wfbp",
]


def make_plan(text, **changes):
    request = builders.plan_request(**changes)
    prediction = predict(request.run_spec(parse(text), 4, 8))
    return Plan(request=request, best=PlanCandidate(analytical=prediction))


@pytest.mark.parametrize("text", STRATEGIES)
def test_all_export_formats_round_trip(text):
    plan = make_plan(text)
    words = shlex.split(as_command(plan, NAMES))
    assert words[:2] == ["geartrain", "compare"]
    given = dict(zip(words[2::2], words[3::2], strict=True))
    assert parse(given.pop("--strategies")) == plan.best.strategy
    assert given == {"--workload": "resnet18", "--cluster": "ethernet-10g", "--workers": "4", "--batch": "8"}

    assert as_json(plan, NAMES)["strategy"] == text


def test_exports_include_non_default_values():
    plan = make_plan("dear", compute_model=Roofline(0.5))
    assert as_command(plan, NAMES).endswith("--strategies dear --compute roofline:efficiency=0.5")
    by_speed = dataclasses.replace(NAMES, batch_split="speed")
    assert "--batch-split speed" in as_command(plan, by_speed)


def test_checkpointing_is_exported_as_a_strategy_option():
    plan = make_plan("fsdp:activation_checkpoint=full", workload=task_workload(Digits()))
    exported = as_json(plan, NAMES)
    assert (exported["workload"], exported["activation_checkpoint"]) == ("resnet18", "full")
    assert parse(exported["strategy"]).activation_checkpoint == "full"
    assert as_json(make_plan("ddp"), NAMES)["activation_checkpoint"] is None
