"""Laws that the predictions of all parallel layouts obey."""

from dataclasses import dataclass, replace
from functools import cache

import pytest
from hypothesis import reject
from hypothesis import strategies as st

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.core.strategy_parser import with_options
from geartrain.simulator.cluster import typical_cluster
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.strategies import parse
from tests.laws import law

GPUS_PER_NODE = 4
SMALL = "num_layers=4,hidden_size=256,num_heads=4,vocab_size=32768,seq_len=128"
WORKLOADS = [
    f"gpt2:{SMALL},dtype=bf16_mixed",
    f"gpt2:{SMALL},dtype=fp32,activation_checkpoint=blocks",
    f"llama3-8b:{SMALL},num_kv_heads=4,intermediate_size=1024,dtype=bf16_mixed",
]
MODES = ["none", "selective", "full"]

cached_workload = cache(get_workload)


@cache
def cluster_of(workers, node_bandwidth):
    return typical_cluster("a100", workers, gpus_per_node=GPUS_PER_NODE, node_bandwidth=node_bandwidth)


@dataclass(frozen=True)
class Setup:
    """Everything about a run except its strategy."""

    workload: str
    workers: int
    batch: int
    node_bandwidth: float = 25e9

    def spec(self, strategy):
        cluster = cluster_of(self.workers, self.node_bandwidth)
        workload = cached_workload(self.workload)
        return RunSpec(workload=workload, cluster=cluster, strategy=strategy, ranks=self.workers, batch=self.batch)

    def predict(self, strategy):
        return predict(self.spec(strategy))

    def predict_or_reject(self, strategy):
        try:
            return self.predict(strategy)
        except StrategyError:
            reject()

    def resolve(self, strategy):
        spec = self.spec(strategy)
        return spec.resolve_strategy(spec.placement(), spec.framework_compute_model)


def figures(prediction):
    return prediction.step_time, prediction.bytes_per_rank, prediction.peak_memory.required


def setups(workers=(1, 4, 8)):
    """The small batch is bound by the host, and the large one by the device."""
    return st.builds(Setup, st.sampled_from(WORKLOADS), st.sampled_from(workers), st.sampled_from([32, 1024]))


shared_options = st.fixed_dictionaries(
    {}, optional={"activation_checkpoint": st.sampled_from(MODES), "cpu_offload": st.booleans()}
)

# Each preset with the same layout in the options of `parallel`, for 4 or 8 workers.
PRESETS = {
    "fsdp": "dp_shard=0",
    "fsdp:tp=2,num_microbatches=2": "dp_shard=0,tp=2,num_microbatches=2",
    "fsdp:reshard_after_forward=false,prefetch=2": "dp_shard=0,reshard_after_forward=false,prefetch=2",
    "hsdp": f"dp_shard={GPUS_PER_NODE}",
    "hsdp:dp_shard=1": "dp_shard=1",
    "zero1:num_microbatches=2": "dp_shard=0,param_shard=off,grad_shard=off,num_microbatches=2",
    "zero1:dp_shard=1": "dp_shard=1",
    "zero2:num_microbatches=2": "dp_shard=0,param_shard=off,num_microbatches=2",
    "zero3:dp_shard=2": "dp_shard=2",
    "tensor_parallel:tp=2,vocab_parallel=true": "tp=2,vocab_parallel=true",
    "pipeline:pp=1,num_microbatches=2": "num_microbatches=2",
    "pipeline:pp=2,num_microbatches=4": "pp=2,num_microbatches=4",
    "pipeline:pp=2,num_microbatches=4,fsdp=true,schedule=gpipe": "pp=2,num_microbatches=4,dp_shard=0,schedule=gpipe",
    "megatron:pp=2,num_microbatches=4,schedule=interleaved,virtual_stages=2": (
        "pp=2,num_microbatches=4,schedule=interleaved,virtual_stages=2,"
        "dp_shard=0,param_shard=off,grad_shard=off,framework=megatron"
    ),
    "megatron:tp=2,num_microbatches=2": (
        "tp=2,num_microbatches=2,sequence_parallel=true,vocab_parallel=true,"
        "dp_shard=0,param_shard=off,grad_shard=off,framework=megatron"
    ),
}
LAYOUTS = [
    "parallel",
    "parallel:framework=transformers",
    "parallel:pp=2",
    "parallel:pp=2,schedule=zero_bubble",
    "parallel:dp_shard=2,optim_shard=dp_replicate+dp_shard,two_level_chunks=2",
    "parallel:dp_shard=0,tp=2,framework=torchtitan",
    "parallel:dp_shard=2,replicate=diloco:period=2",
    *PRESETS,
]


@st.composite
def layouts(draw):
    try:
        return with_options(parse(draw(st.sampled_from(LAYOUTS))), draw(shared_options))
    except StrategyError:
        reject()


def explicit_defaults(setup, strategy):
    """Return options that spell out what the strategy's own options, and their defaults, mean for this run."""
    workload = cached_workload(setup.workload)
    resolved = setup.resolve(strategy)
    options = {"param_dtype": workload.dtype, "reduce_dtype": "fp32"}
    for name in ("num_microbatches", "split_points", "dp_shard", "pp"):
        if getattr(resolved, name, None):
            options[name] = getattr(resolved, name)
    if isinstance(resolved, gt.Parallel):
        options.update(resolved.degrees(setup.workers))
        options["num_microbatches"] = resolved.layout(setup.workers).num_microbatches
        options["rank_order"] = "+".join(str(rank) for rank in range(setup.workers))
        layer = workload.blocks[-3].modules[0]
        options["overrides"] = f"{layer}:activation_checkpoint={resolved.activation_checkpoint}"
    return options


@pytest.mark.extended
@law(setups(), layouts(), examples=40)
def test_restating_the_defaults_changes_nothing(setup, strategy):
    expected = figures(setup.predict_or_reject(strategy))
    restated = with_options(strategy, explicit_defaults(setup, strategy))
    assert restated != strategy
    assert figures(setup.predict(restated)) == pytest.approx(expected, rel=1e-14, abs=0)  # the last bit may differ


@pytest.mark.extended
@law(setups(workers=(4, 8)), st.sampled_from(list(PRESETS)), shared_options, examples=40)
def test_preset_is_predicted_like_its_parallel_form(setup, preset, options):
    expected = setup.predict_or_reject(with_options(parse(f"parallel:{PRESETS[preset]}"), options))
    assert figures(setup.predict(with_options(parse(preset), options))) == figures(expected)


@law(setups(), layouts() | st.just(gt.DDP()), st.sampled_from(MODES[1:]), examples=40)
def test_activation_checkpointing_never_shortens_a_step(setup, strategy, mode):
    plain = setup.predict_or_reject(replace(strategy, activation_checkpoint="none"))
    checkpointed = setup.predict_or_reject(replace(strategy, activation_checkpoint=mode))
    assert checkpointed.step_time >= plain.step_time * (1 - 1e-9)


@law(setups(), st.sampled_from(MODES), st.sampled_from([25e9, 1e9]), examples=40)
def test_unsharded_layout_is_predicted_like_ddp(setup, mode, bandwidth):
    """They differ in a few scalars: `parallel` all-reduces its loss, and `ddp` launches kernels to weight it."""
    setup = replace(setup, node_bandwidth=bandwidth)
    kind = gt.DDP if setup.workers > 1 else gt.Single
    expected = figures(setup.predict(kind(activation_checkpoint=mode)))
    step_time, nbytes, memory = figures(setup.predict(gt.Parallel(activation_checkpoint=mode)))
    assert step_time == pytest.approx(expected[0], rel=0.015)
    assert nbytes == pytest.approx(expected[1], rel=1e-4)
    assert memory == pytest.approx(expected[2], rel=0.03)


@pytest.mark.parametrize(
    "strategy",
    [
        "parallel",
        "parallel:num_microbatches=2,reduce_dtype=bf16,activation_checkpoint=selective",
        "ddp:activation_checkpoint=full",
    ],
)
def test_prediction_of_an_unsharded_layout_agrees_with_its_simulation(strategy):
    run = gt.Run(workload=WORKLOADS[0], cluster="dgx-a100", workers=4, batch=1024, strategy=strategy)
    predicted = run.predict()
    simulated = run.predict(simulate=True)
    assert predicted.step_time == pytest.approx(simulated.step_time, rel=0.01)
    assert predicted.bytes_per_rank == simulated.bytes_per_rank
