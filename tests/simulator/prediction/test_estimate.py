"""The notes that the prediction of one run gets."""

import pytest

from geartrain.common.op_cost import EmbeddingLookup
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.prediction.estimate import predict_one
from tests.simulator.prediction.toy_setup import (
    fixed_cost,
    kernel,
    make_spec,
    with_last_layer,
    workload,
)


class CachingRoofline(Roofline):
    models_embedding_cache = True


@pytest.mark.parametrize(
    ("skew", "compute_model", "notes"), [(1.1, Roofline(), 1), (0, Roofline(), 0), (1.1, CachingRoofline(), 0)]
)
def test_skew_is_noted_if_the_compute_model_ignores_it(skew, compute_model, notes):
    lookup = kernel("aten.embedding", lookup=EmbeddingLookup(100, 8, 1.0, skew))
    model = with_last_layer(workload(), forward_kernels=(kernel("aten.mm"), lookup))
    spec = make_spec(fixed_cost(compute=1.0), workload=model, compute_model=compute_model)
    assert len(predict_one(spec).notes) == notes
