"""A small Transformers model and clusters on which its communication dominates, for the tests of layout searches."""

from functools import cache

from geartrain.simulator.cluster import Cluster, Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.memory import total_bytes
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.strategies import parse
from tests.strategies.model_parallel.reference import Recipe

DEVICE = {
    "name": "test",
    "memory": 2**30,
    "memory_bandwidth": 1e12,
    "flops": {"fp32": 1e10, "bf16": 1e10},
    "source": "chosen",
}


@cache
def small_llama(batch=8):
    """Return the training recipe and the workload of a Llama model with four layers."""
    recipe = Recipe.of("llama", batch=batch, num_hidden_layers=4, num_key_value_heads=4, tie_word_embeddings=False)
    return recipe, task_workload(recipe.task())


def nodes_of(devices_per_node, workers=4, across=1e6, within=1e8):
    """Place workers on nodes without latency, with the given bytes per second across and within nodes."""
    topology = {
        "kind": "star",
        "link": {"bandwidth": across, "latency": 0.0},
        "intra_node": {"bandwidth": within, "latency": 0.0},
    }
    nodes = [{"count": "any", "device": DEVICE, "devices_per_node": devices_per_node}]
    collectives = {"all_reduce": "ring"}
    return Placement(
        Cluster(name="test", source="chosen", nodes=nodes, topology=topology, collectives=collectives), workers
    )


def linked_by(bandwidth):
    """Place one worker on each node of a network with the given table of bytes per second."""
    size = len(bandwidth)
    topology = {
        "kind": "matrix",
        "bandwidth": [["-" if i == j else float(bandwidth[i][j]) for j in range(size)] for i in range(size)],
        "latency": [["-" if i == j else 1e-5 for j in range(size)] for i in range(size)],
    }
    return Placement(
        Cluster(name="test", source="chosen", nodes=[{"count": size, "device": DEVICE}], topology=topology), size
    )


def peak_bytes(strategy, *arguments):
    return total_bytes(CostModel.of(parse(str(strategy))).step_cost(*arguments).memory)
