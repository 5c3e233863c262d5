"""One worker for all attachments: hooks where they are needed, and checkpoints of before."""

import pytest

from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.conformance.tasks import Curve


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
