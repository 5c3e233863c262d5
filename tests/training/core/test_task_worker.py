"""One worker for all attachments: hooks where they are needed, and checkpoints of before."""

import pytest
import torch

from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER, resume, train
from tests.conformance.tasks import Curve

OLD = {
    "synchronous": lambda attachment: {},
    "powersgd:min_ratio=0.0": lambda attachment: {"exchange": attachment},
    "local_sgd:period=3": lambda attachment: {"between": attachment},
    "mg_wfbp": lambda attachment: attachment,
}
"""How version 0.1 kept what is beside model and optimizer."""


@pytest.mark.parametrize("text", OLD)
def test_checkpoints_of_the_version_before_go_on(text):
    whole = train(SIMULATED, parse(text), Curve(), 2, steps=5)
    saved = train(SIMULATED, parse(text), Curve(), 2, steps=2)
    for result in saved:
        worker, batches = result["state"]
        result["state"] = {**OLD[text](worker.pop("attachment")), **worker}, batches
    rest = resume(SIMULATED, parse(text), Curve(), 2, steps=3, saved=saved)
    for after, full in zip(rest, whole, strict=True):
        assert all(map(torch.equal, after["weights"], full["weights"]))


@pytest.mark.parametrize(
    ("text", "hears"), [("synchronous", True), ("synchronous:overlap=false", False), ("local_sgd", False)]
)
def test_parameters_have_hooks_only_where_the_method_hears_of_gradients(text, hears):
    def main(ctx):
        worker = parse(text).bind(ctx, Curve())
        hooks = [bool(parameter._post_accumulate_grad_hooks) for parameter in worker.model.parameters()]
        worker.close()
        return hooks

    assert SIMULATED.run(main, CLUSTER, workers=2).results == [[hears] * 4] * 2
