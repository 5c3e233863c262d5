"""Which of the survey's methods is faster, by closed form on its wires, as its card says: item 2 of what must hold."""

import pytest

from geartrain.analysis.validation.quantities import throughput

# What all-reduces reach, a hop's latency and what each all-reduce costs, as in geartrain/analysis/studies/comm-survey.toml.
WIRES = {
    "10GbE": ("1.18 GB/s", "30 us", "400 us"),
    "100GbE TCP": ("2.3 GB/s", "30 us", "400 us"),
    "InfiniBand": ("5.6 GB/s", "10 us", "800 us"),
}
BULK, EACH, MERGED = "synchronous:bucket_size=none,overlap=false", "synchronous:bucket_size=1B", "mg_wfbp"


def samples(strategy, wire, gpus, workload, share, alone):
    """Samples per second."""
    rate, latency, launch = WIRES[wire]
    topology = {"link": {"bandwidth": rate, "latency": latency}}
    cluster = {"base": "ethernet-10g", "topology": topology, "collectives": {"launch_overhead": launch}}
    setting = {"cluster": cluster, "workload": workload, "ranks": gpus, "batch": gpus * share, "alone": alone}
    return throughput(strategy=strategy, **setting)


@pytest.mark.parametrize("gpus", [16, 32])
@pytest.mark.parametrize("wire", WIRES)
def test_merged_tensors_are_no_slower_than_each_by_itself_on_resnet50(wire, gpus):
    merged, each = (samples(text, wire, gpus, "resnet50", 64, 253.1) for text in (MERGED, EACH))
    assert merged >= each


@pytest.mark.parametrize("gpus", [16, 32])
@pytest.mark.parametrize("wire", WIRES)
def test_each_tensor_by_itself_is_slower_than_one_all_reduce_on_bert_large(wire, gpus):
    each, bulk = (samples(text, wire, gpus, "bert-large:seq_len=64", 8, 49.0) for text in (EACH, BULK))
    assert each < bulk
