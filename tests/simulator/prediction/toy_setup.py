"""A workload and cluster simple enough to calculate step times by hand."""

from dataclasses import dataclass, replace

from geartrain.core.framework import parse_framework
from geartrain.core.model.analysis.structure import Block
from geartrain.core.strategy import Strategy
from geartrain.simulator.cluster import Cluster, Device, LinkSpec, NodeGroup, Star
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.descriptions import describes
from geartrain.simulator.models.workload_options import parse_workload_spec, resolve_workload_options
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.rank_memory import RankMemory
from geartrain.simulator.step_cost import Cost, Traffic
from geartrain.simulator.workload.spec import Kernel, Layer, ParameterSpec, TrainingRecipe, Workload
from geartrain.strategies import parse

MEBI = 2**20
GIBI = 2**30
FLOPS = 1e12
RATE = 1e9


def workload(layers=4, numel=MEBI, forward=1e9, activation=1000.0, **more):
    """Equal layers of one tensor each; backward costs twice as much as forward, and the update nothing."""
    made = [
        Layer(
            name=f"l{index}",
            parameters=(ParameterSpec(f"l{index}.weight", (numel,), index),),
            forward_flop=forward,
            backward_flop=2 * forward,
            activation=activation,
        )
        for index in range(layers)
    ]
    return Workload(name="small", source="chosen", layers=tuple(made), update_flop=0.0, update_traffic=0.0, **more)


def workload_in_blocks():
    """Build the toy workload with each layer as a block, so that it can be split into stages."""
    return workload(blocks=tuple(Block(modules=(f"l{index}",), shape=(8,)) for index in range(4)))


def kernel(op, flop=0.0, shapes=(), **more):
    """Build a kernel with `flop` FLOPs per sample."""
    return Kernel(op, shapes, (), (0.0, flop), (0.0, 0.0), **more)


def with_last_layer(model, **fields):
    """Return a workload with these fields of its last layer changed."""
    return replace(model, layers=(*model.layers[:-1], replace(model.layers[-1], **fields)))


def language_model(name="small", **recipe):
    """Build the toy workload in 16 bits, described as a Llama that is trained with AdamW."""
    given = {"precision": "bf16", "seq_len": 2048, "optimizer": "adamw", "model_type": "llama", **recipe}
    return replace(
        workload(dtype="bf16", element_size=2, recipe=TrainingRecipe(**given)),
        name=name,
        spec=parse_workload_spec(name),
    )


def untraced_language_model(spec, *devices):
    """Stand in for `get_workload`: return the toy language model with the options of `spec`."""
    options = resolve_workload_options(spec)
    recipe = {"optimizer": options.optimizer or "adamw", "tuning": options.tuning, "lora": options.lora}
    return language_model(str(spec), **recipe, **options.model_options)


def device(**more):
    """Build a device whose memory is so fast that only FLOPs take time."""
    given = {"name": "d", "flops": {"fp32": FLOPS}, "memory": 2**34, "memory_bandwidth": 1e30, **more}
    return Device(source="chosen", **given)


def cluster(rate=RATE, latency=0.0, *, per_node=1, inner=None, group=None, **more):
    """Build a star cluster. `more` holds device fields and `group` holds node fields."""
    nodes = NodeGroup(count="any", device=device(**more), devices_per_node=per_node, **(group or {}))
    return Cluster(
        name="c",
        source="chosen",
        nodes=(nodes,),
        topology=Star(link=LinkSpec(bandwidth=rate, latency=latency), intra_node=inner),
        collectives={"all_reduce": "ring"},
    )


def gpu_cluster(**more):
    """Build a cluster whose devices count as GPUs, so that the timing of a framework applies."""
    return cluster(efficiency_profile="h100-sxm5", **more)


def mixed_cluster(first, second):
    """Build a cluster of one node like those of `first`, and then nodes like those of `second`."""
    head = first.nodes[0].model_copy(update={"name": "first", "count": 1})
    return first.model_copy(update={"nodes": (head, *second.nodes)})


def fixed_cost(**fields):
    """Build a strategy whose analytical model returns a `Cost` with these fields."""

    @dataclass(frozen=True, kw_only=True)
    class FixedCost(Strategy):
        name = "fixed_cost"

    @describes(FixedCost)
    class FixedCostModel(CostModel):
        def step_cost(self, workload, placement, batch, compute_model=None):
            return Cost(**{"sent": (Traffic(),) * placement.num_ranks, **fields})

    return FixedCost()


def make_spec(strategy="ddp:bucket_size=none,overlap=false", ranks=4, batch=None, framework=None, **more):
    """Build a run spec, by default with one all-reduce after backward and no overlap."""
    given = {"workload": workload(), "cluster": cluster(), **more}
    if isinstance(strategy, str):
        strategy = parse(strategy)
    if framework is not None:
        given["framework"] = parse_framework(framework)
    return RunSpec(strategy=strategy, ranks=ranks, batch=batch or 8 * ranks, **given)


def make_memory(kinds=None, limit=100 * GIBI, **more):
    """Build the memory of a worker, by default with 25 of 100 GiB in use."""
    kinds = kinds or {"parameters": 25 * GIBI}
    return RankMemory(**{"rank": 0, "role": "worker", **more}, kinds=kinds, total=sum(kinds.values()), limit=limit)


def make_prediction(spec=None, **fields):
    """Build a prediction from chosen numbers. By default, a step is 2 s of compute."""
    spec = spec or make_spec()
    parts = {"compute": 2.0, "exposed_communication": 0.0, "wait": 0.0, "bubble": 0.0, "codec": 0.0}
    step_time = sum(fields.get(name, seconds) for name, seconds in parts.items())
    memory = fields.get("memory", [make_memory()])
    defaults = {
        "estimator": "analytical model",
        "step_time": step_time,
        "hidden_communication": 0.0,
        "launch": 0.0,
        "bytes_per_rank": 0.0,
        "messages_per_rank": 0.0,
        "max_bytes_sent": 0.0,
        "memory": memory,
        "fits": all(rank.fits for rank in memory),
        "throughput": spec.batch / step_time,
        "mfu": None,
        "memory_pressure": 0.0,
        "energy": None,
    }
    return Prediction(spec=spec, **{**parts, **defaults, **fields})
