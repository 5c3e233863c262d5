"""Our DaSGD gives the same answers as other people's code."""

import pytest

from tests.papers.outside.recorded import recorded
from tests.papers.outside.training import FLOAT64, sgd, train


@pytest.mark.parametrize("strategy", recorded("dasgd"))
def test_dasgd(strategy):
    result = train(strategy, sgd(2.0, momentum=0.9), steps=12, workers=3)
    assert list(result.quality.losses.values()) == pytest.approx(recorded("dasgd")[strategy], abs=FLOAT64)
