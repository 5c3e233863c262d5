"""Our AdaScale gives the same answers as other people's code."""

import pytest

from tests.papers.outside.inputs import predictions
from tests.papers.outside.recorded import recorded
from tests.papers.outside.training import FLOAT32, sgd, train


@pytest.mark.parametrize("strategy", recorded("adascale"))
def test_adascale(strategy):
    expected = recorded("adascale")[strategy]
    result = train(strategy, sgd(expected["lr"], momentum=0.9), steps=12, workers=4)
    gains = list(result.quality.strategy_metrics["gain"].values())
    # FairScale sums the squared norms in float32.
    assert gains == pytest.approx([1, *expected["gains"][1:]], rel=1e-5)
    assert predictions(result.model) == pytest.approx(expected["predictions"], abs=FLOAT32)
