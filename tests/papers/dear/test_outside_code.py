"""Our DeAR gives the same answers as other people's code."""

import pytest

from geartrain.core.gradients.bucket_plan import group_consecutive_by_size
from tests.papers.outside.inputs import predictions
from tests.papers.outside.recorded import recorded
from tests.papers.outside.training import FLOAT64, sgd, train


def test_dear_groups():
    sizes = [1024 * kib for kib in (1, 3, 2, 9, 1, 1, 6, 4, 4, 20, 2)]
    for kib, groups in recorded("dear")["groups"].items():
        assert group_consecutive_by_size(sizes, [0] * len(sizes), threshold=1024 * int(kib)) == groups


def test_dear():
    result = train("dear:modules_per_bucket=1", sgd(0.5, momentum=0.9, weight_decay=0.01), steps=8, workers=4)
    assert predictions(result.model) == pytest.approx(recorded("dear")["predictions"], abs=FLOAT64)
