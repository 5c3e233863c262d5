"""Tests of `TaskWorker` hook registration."""

import pytest

from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.conformance.tasks import CurveFitTask


@pytest.mark.parametrize(("text", "has_hooks"), [("ddp", True), ("ddp:overlap=false", False), ("local_sgd", False)])
def test_grad_hooks_are_registered_only_if_needed(text, has_hooks):
    def main(ctx):
        worker = parse(text).bind(ctx, CurveFitTask())
        hooks = [bool(parameter._post_accumulate_grad_hooks) for parameter in worker.model.parameters()]
        worker.close()
        return hooks

    assert SIMULATED.run(main, CLUSTER, workers=2).results == [[has_hooks] * 4] * 2
