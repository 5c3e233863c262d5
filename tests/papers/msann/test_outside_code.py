"""Our MsANN gives the same answers as other people's code."""

from functools import partial

import pytest

from geartrain.papers.msann.experiment import TensorFlowRMSProp
from tests.papers.outside.inputs import predictions
from tests.papers.outside.recorded import recorded
from tests.papers.outside.training import FLOAT32, train


@pytest.mark.parametrize("strategy", recorded("msann"))
def test_msann(strategy):
    expected = recorded("msann")[strategy]
    result = train(strategy, partial(TensorFlowRMSProp, lr=0.5), steps=40, workers=2)
    assert list(result.quality.strategy_metrics["level"].values()) == expected["levels"]
    assert predictions(result.model) == pytest.approx(expected["predictions"], abs=FLOAT32)
