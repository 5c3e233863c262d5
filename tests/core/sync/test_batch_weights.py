"""Tests of the check that the workers' batch weights add up to 1."""

import math
from types import SimpleNamespace

import pytest
import torch

from geartrain.common.errors import RunError
from geartrain.core.sync.batch_weights import ValidatedBatchWeight
from tests.trainer.loops import run


@pytest.mark.parametrize(
    ("weights", "is_valid"),
    [
        ([1], True),
        ([0.5], False),
        ([0.25, torch.tensor(0.75)], True),
        ([0, 1], True),
        ([0.5, 0.5 + 9e-7], True),
        ([0.5, 0.5 + 2e-6], False),
        ([0.5, 0.5 - 2e-6], False),
        ([1.5, -0.5], False),
        ([math.inf, -math.inf, 1], False),
        ([1, None], False),
        ([1, "none"], False),
    ],
)
def test_all_workers_accept_or_reject_the_weights_together(weights, is_valid):
    def main(ctx):
        try:
            ValidatedBatchWeight(lambda: weights[ctx.rank], ctx).check_sums_to_one(step=7)
        except RunError as error:
            return error.rank, error.step
        return None

    assert run(main, len(weights)) == [None if is_valid else (rank, 7) for rank in range(len(weights))]


def test_weight_is_read_once_per_step_and_not_checked_on_meta_tensors():
    weight = ValidatedBatchWeight(iter([0.25, 0.5]).__next__, SimpleNamespace(uses_meta_tensors=True))
    assert [weight(), weight()] == [0.25, 0.25]
    weight.check_sums_to_one(step=0)
    assert weight() == 0.5
