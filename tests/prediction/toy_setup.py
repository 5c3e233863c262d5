"""A workload and cluster simple enough to calculate step times by hand."""

from geartrain.perf.cluster import Cluster, Device, LinkSpec, NodeGroup, Star
from geartrain.perf.workload.spec import Layer, ParameterSpec, Workload
from geartrain.prediction.run_spec import RunSpec
from geartrain.run.predictions import PredictOptions
from geartrain.strategies import parse

MEBI = 2**20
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


def device(**more):
    """Build a device whose memory is so fast that only FLOPs take time."""
    given = {"flops": {"fp32": FLOPS}, "memory": 2**34, "memory_bandwidth": 1e30, **more}
    return Device(name="d", source="chosen", **given)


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


def make_spec(strategy="ddp:bucket_size=none,overlap=false", ranks=4, batch=None, **more):
    """Build a run spec, by default with one all-reduce after backward and no overlap."""
    given = {"workload": workload(), "cluster": cluster(), **more}
    return RunSpec(strategy=parse(strategy), ranks=ranks, batch=batch or 8 * ranks, **given)


def make_job(strategy, weak_scaling=True, **more):
    """Build the job of `make_spec`, for a sweep."""
    spec = make_spec(strategy, **more)
    batch = {"batch_per_worker": spec.batch // spec.ranks} if weak_scaling else {"batch": spec.batch}
    return PredictOptions(spec.workload, cluster=spec.cluster, strategies=spec.strategy, workers=spec.ranks, **batch)
