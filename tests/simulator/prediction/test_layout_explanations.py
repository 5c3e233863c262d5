"""A layout is explained even if the variations that the explanation tries are invalid."""

import pytest

import geartrain as gt
from geartrain.common.errors import StrategyError

LLAMA = "llama2-7b:dtype=bf16_mixed,attention=fused,num_layers=1"


def predict(strategy, workers, batch, workload=LLAMA):
    run = gt.Run(workload=workload, cluster="dgx-h100", strategy=strategy, workers=workers, batch=batch)
    return run.predict()


def test_network_bound_layout_that_needs_several_nodes():
    assert "network" in str(predict("parallel:dp_shard=2,tp=8", 16, 2).explanation)


@pytest.mark.extended
def test_memory_bound_layout_whose_batch_cannot_shrink():
    prediction = predict("fsdp:num_microbatches=4", 2, 8, f"{LLAMA},seq_len=1048576")
    assert prediction.explanation.bound == "memory"


def test_override_that_matches_nothing_is_rejected():
    with pytest.raises(StrategyError, match="'typo' applies to no block"):
        predict("parallel:dp_shard=2,overrides=typo:param_shard=off", 2, 2)
