"""Tests that the cost model ranks strategies as the communication survey does on its networks."""

import pytest

from geartrain.papers.validation.predicted_metrics import throughput

# All-reduce bandwidth, hop latency and launch overhead, as in geartrain/papers/studies/comm-survey.toml.
NETWORKS = {
    "10GbE": ("1.18 GB/s", "30 us", "400 us"),
    "100GbE TCP": ("2.3 GB/s", "30 us", "400 us"),
    "InfiniBand": ("5.6 GB/s", "10 us", "800 us"),
}
BULK = "ddp:bucket_size=none,overlap=false"
PER_TENSOR = "ddp:bucket_size=1B"
MERGED = "mg_wfbp"


def samples_per_second(strategy, network, gpus, workload, share, single_throughput):
    """Return the predicted throughput of a strategy on one of the survey's networks."""
    rate, latency, launch = NETWORKS[network]
    topology = {"link": {"bandwidth": rate, "latency": latency}}
    cluster = {"base": "ethernet-10g", "topology": topology, "collectives": {"launch_overhead": launch}}
    setting = {"cluster": cluster, "workload": workload, "ranks": gpus, "batch": gpus * share}
    return throughput(strategy=strategy, single_throughput=single_throughput, **setting)


@pytest.mark.parametrize("gpus", [16, 32])
@pytest.mark.parametrize("network", NETWORKS)
def test_merging_is_no_slower_than_per_tensor_on_resnet50(network, gpus):
    merged, each = (samples_per_second(text, network, gpus, "resnet50", 64, 253.1) for text in (MERGED, PER_TENSOR))
    assert merged >= each


@pytest.mark.parametrize("gpus", [16, 32])
@pytest.mark.parametrize("network", NETWORKS)
def test_per_tensor_is_slower_than_one_all_reduce_on_bert_large(network, gpus):
    each, bulk = (
        samples_per_second(text, network, gpus, "bert-large:seq_len=64,dtype=fp32,attention=explicit", 8, 49.0)
        for text in (PER_TENSOR, BULK)
    )
    assert each < bulk
