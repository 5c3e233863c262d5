"""Handwritten workloads and clusters for tests of searches, which avoid tracing a model."""

from geartrain.auto.layout_search.request import LayoutRequest
from geartrain.simulator.cluster.files import parse_cluster
from geartrain.simulator.workload.spec import Layer, ParameterSpec, Workload

MIB, GIB = 2**20, 2**30


def block_workload(count=4, *, numel=2**20, flop=1e9, activation=64 * MIB):
    """Build two-layer blocks and a head. Each block saves `activation` bytes per sample, a quarter as input."""
    layers = []
    for index in range(count):
        weight = ParameterSpec(f"block{index}.linear.weight", (numel,), index)
        layers += [
            Layer(
                name=f"block{index}.linear",
                parameters=(weight,),
                forward_flop=flop,
                backward_flop=2 * flop,
                activation=activation / 4,
            ),
            Layer(
                name=f"block{index}.act", forward_flop=flop / 10, backward_flop=flop / 10, activation=activation * 3 / 4
            ),
        ]
    head = ParameterSpec("head.weight", (1024,), count)
    layers.append(Layer(name="head", parameters=(head,), forward_flop=1e6, backward_flop=2e6))
    return Workload(name="made", source="made for tests", layers=tuple(layers))


def cluster(rate="10 Gbit/s", memory="1 GiB"):
    """Build a star of single-device nodes with 1 TFLOP/s and negligible memory access time."""
    return parse_cluster(f"""
name = "made"
source = "made for tests"
[[nodes]]
name = "node"
count = "any"
[nodes.device]
name = "one"
source = "made for tests"
memory = "{memory}"
memory_bandwidth = "1000000 GB/s"
flops = {{ fp32 = "1 TFLOP/s", fp16 = "2 TFLOP/s" }}
[topology]
kind = "star"
link = {{ bandwidth = "{rate}", latency = "10 us" }}
""")


def layout_request(**changes):
    return LayoutRequest(**{"workload": block_workload(), "cluster": cluster(), **changes})
