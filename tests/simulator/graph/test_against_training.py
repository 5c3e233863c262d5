"""Compares step graphs with the collectives and allocations of PyTorch while it trains Transformers models."""

import time
from collections import Counter
from contextlib import nullcontext
from functools import cache, partial
from weakref import WeakSet

import pytest
import torch
from torch.distributed.tensor import DTensor

from geartrain.common.tensor_trees import tensors_in
from geartrain.common.torch_compat import DispatchMode
from geartrain.core.task.definition import Task
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.cluster import Placement, load_cluster
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.memory import total_bytes
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies import parse
from tests.tiers import slow

transformers = pytest.importorskip("transformers")

CLUSTER, BATCH = load_cluster("dgx-a100"), 16
SIZES = {"vocab_size": 96, "hidden_size": 64, "intermediate_size": 160, "num_hidden_layers": 2, "use_cache": False}
HEADS = {"num_attention_heads": 4, "num_key_value_heads": 2, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
MODELS = {
    "llama": ("llama", {}),
    "frozen": ("llama", {}),
    "tied": ("qwen3", {"tie_word_embeddings": True, "head_dim": 16}),
    "fused": ("phi3", {}),
    "moe": ("mixtral", {"num_local_experts": 4}),
    "deep": ("llama", {"num_hidden_layers": 4}),
}


def build_model(name):
    model_type, options = MODELS[name]
    config = transformers.AutoConfig.for_model(model_type, **{**SIZES, **HEADS, **options})
    model = transformers.AutoModelForCausalLM.from_config(config)
    for key, parameter in model.named_parameters():
        parameter.requires_grad_(name != "frozen" or "mlp" not in key)
    return model


@cache
def task_and_workload(name, seq_len):
    generator = torch.Generator().manual_seed(0)
    task = Task(
        model=partial(build_model, name),
        train_data=[torch.randint(3, 96, (seq_len,), generator=generator) for _ in range(64)],
        loss=lambda model, tokens: model(input_ids=tokens, labels=tokens).loss,
        optimizer=lambda model: torch.optim.AdamW(model.parameters()),
    )
    return task, task_workload(task)


def second_step(strategy, task, ctx, scope=nullcontext):
    """Train for two steps, the second inside `scope(worker)`, and return that scope."""
    worker = ctx.bind(strategy, task)
    batches = task.batches(*strategy.data_shard(ctx.rank, ctx.num_workers), BATCH, 0)
    worker.step(batches)
    ctx.clock.sleep(0.01)  # separates the steps in the log
    ctx.mark_step(0, "begin")
    with scope(worker) as entered:
        worker.step(batches)
    ctx.mark_step(0, "end")
    worker.close()
    return entered


def communication(strategy, task, ranks):
    def program(ctx):
        second_step(strategy, task, ctx)

    record = SimulatedEngine().run(program, CLUSTER, workers=ranks, meta=isinstance(task, TimingOnlyTask))
    return [[op for op in log.ops if op.posted >= log.steps[0].begin] for log in record.logs]


def prepare(model, ranks, options, seq_len):
    task, workload = task_and_workload(model, seq_len)
    arguments = workload, Placement(CLUSTER, ranks), BATCH
    strategy = resolve_with_costs(parse(f"parallel:{options}"), *arguments)
    return strategy, task, workload, CostModel.of(strategy).step_cost(*arguments)


def signatures(ops):
    """Count collectives by kind, group and bytes. The bytes of an all-to-all depend on the routing of tokens."""
    return Counter((op.kind, tuple(sorted(op.peers)), 0 if op.kind == "all_to_all" else op.nbytes) for op in ops)


# CI's cases have every model and every option between them.
@pytest.mark.extended
@pytest.mark.parametrize(
    ("model", "ranks", "options"),
    [
        ("tied", 4, "dp_shard=2,tp=2,sequence_parallel=true,vocab_parallel=true"),
        slow("frozen", 3, "dp_shard=3,num_microbatches=2"),
        ("llama", 2, "dp_shard=2,param_shard=off,grad_shard=off,num_microbatches=2"),
        ("llama", 4, "dp_shard=2,param_shard=off,num_microbatches=2,param_dtype=bf16,reduce_dtype=bf16"),
        ("llama", 4, "dp_shard=2,optim_shard=dp_replicate+dp_shard,num_microbatches=2"),
        ("llama", 4, "tp=2,activation_checkpoint=full"),
        ("fused", 2, "tp=2"),
        slow("tied", 2, "num_microbatches=2,activation_checkpoint=full"),
        slow("frozen", 2, "param_dtype=bf16,reduce_dtype=bf16"),
        ("llama", 4, "cp=2,tp=2,sequence_parallel=true,activation_checkpoint=selective"),
        slow("tied", 4, "pp=2,dp_shard=2,num_microbatches=2"),
        ("deep", 4, "pp=2,schedule=interleaved,virtual_stages=2,num_microbatches=2"),
        ("llama", 4, "pp=2,tp=2,schedule=zero_bubble,num_microbatches=2"),
        ("llama", 2, "tp=2,overrides=*.layers.1:tensor=off"),
        slow("llama", 2, "overrides=*.layers.1:tensor=dp_replicate"),
        slow("llama", 4, "dp_shard=4,overrides=*.layers.1:tensor=dp_shard.0:shard=dp_shard.1"),
        slow("deep", 2, "dp_shard=2,overrides=*.layers.2-3+*.layers.1.mlp.up_proj+lm_head:shard=off"),
        ("frozen", 4, "dp_shard=2,weight_slices=3,overrides=*.1.self_attn:shard=off"),
        ("llama", 4, "dp_shard=2,cp=2,two_level_chunks=3,two_level_min_size=1kB,overrides=*.layers.1:shard=off"),
        slow("moe", 4, "dp_shard=4,ep=2"),
        ("moe", 4, "dp_shard=2,ep=2,tp=2,sequence_parallel=true"),
        ("llama", 2, "dp_shard=2,ep=2,cpu_offload=true"),
        ("llama", 4, "dp_shard=2,replicate=diloco:period=1"),
    ],
)
def test_graph_has_the_collectives_that_pytorch_issues(model, ranks, options):
    strategy, task, workload, cost = prepare(model, ranks, options, seq_len=8)
    trained, replayed = communication(strategy, task, ranks), communication(strategy, TimingOnlyTask(workload), ranks)
    for real, graph, predicted in zip(trained, replayed, cost.sent, strict=True):
        assert signatures(graph) == signatures(real)
        assert sum(op.nbytes for op in graph) == predicted.nbytes
    routed = [sum(op.nbytes for ops in logs for op in ops if op.kind == "all_to_all") for logs in (trained, replayed)]
    assert routed[1] == pytest.approx(routed[0], rel=0.2)


def test_unsharded_layout_sends_the_buckets_of_ddp(monkeypatch):
    bucket_size = 40_000
    monkeypatch.setattr("geartrain.simulator.graph.bucketed_sync.DEFAULT_BUCKET_SIZE", bucket_size)
    monkeypatch.setattr(
        "geartrain.strategies.model_parallel.execution.bucketed_reducer.DEFAULT_BUCKET_SIZE", bucket_size
    )
    # No other test uses this length, so none shares the cached graph.
    strategy, task, workload, _ = prepare("tied", 2, "dp_replicate=2", seq_len=6)

    def bucket_bytes(strategy, task):
        return [op.nbytes for op in communication(strategy, task, 2)[0] if op.nbytes > 1000]  # without the scalars

    expected = bucket_bytes(parse(f"ddp:bucket_size={bucket_size}B"), task)
    assert len(expected) > 4
    assert bucket_bytes(strategy, task) == expected
    assert bucket_bytes(strategy, TimingOnlyTask(workload)) == expected


class LiveStorages(DispatchMode):
    """Measures the peak size of a worker's state and all storages that operators touch. FSDP resizes them in place."""

    def __init__(self, worker):
        super().__init__()
        state = (item.to_local() if isinstance(item, DTensor) else item for item in tensors_in(worker.state_dict()))
        self.storages, self.peak = WeakSet(tensor.untyped_storage() for tensor in state), 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if DTensor in types:
            return NotImplemented
        output = func(*args, **(kwargs or {}))
        if not func.is_view:
            tensors = tensors_in((args, kwargs, output))
            self.storages.update(t.untyped_storage() for t in tensors if type(t) is torch.Tensor and not t.is_meta)
            if self.live_bytes() > self.peak:
                time.sleep(0.002)  # Gloo's threads free the buffers of finished collectives when they next run
                self.peak = max(self.peak, self.live_bytes())
        return output

    def live_bytes(self):
        return sum(storage.nbytes() for storage in self.storages)


def measure_peaks(runs, ctx):
    """Return the lower of two peaks for each run, because a buffer that is freed late can only raise one."""
    return [min(second_step(strategy, task, ctx, LiveStorages).peak for _ in range(2)) for strategy, task in runs]


MEMORY_CASES = [
    ("deep", "dp_shard=2"),
    ("tied", "dp_replicate=2"),
    ("llama", "dp_shard=2,param_shard=off,grad_shard=off,num_microbatches=2"),
    ("tied", "dp_shard=2,param_shard=off,num_microbatches=2"),
    ("llama", "dp_shard=2,activation_checkpoint=full"),
    ("llama", "dp_shard=2,activation_checkpoint=selective"),
    ("llama", "dp_shard=2,weight_slices=4"),
    ("llama", "tp=2"),
    ("llama", "tp=2,sequence_parallel=true,vocab_parallel=true"),
    ("llama", "cp=2"),
    ("deep", "pp=2,num_microbatches=4"),
    ("deep", "pp=2,num_microbatches=4,pipeline_rounds=2"),
    ("deep", "pp=2,num_microbatches=2,schedule=zero_bubble"),
    ("moe", "dp_shard=2,ep=2"),
]


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.timeout(400)
def test_peak_memory_is_within_five_percent_of_real_processes():
    """Model state dominates with short sequences, and activations with long ones."""
    cases = [(model, 2, options, seq_len) for model, options in MEMORY_CASES for seq_len in (4, 48)]
    strategies, tasks, _, costs = zip(*(prepare(*case) for case in cases), strict=True)
    record = RealEngineAdapter(RealEngine()).run(
        partial(measure_peaks, list(zip(strategies, tasks, strict=True))), CLUSTER, workers=2
    )
    measured = dict(zip(cases, map(max, *record.results), strict=True))
    predicted = {case: total_bytes(cost.memory) for case, cost in zip(cases, costs, strict=True)}
    assert predicted == pytest.approx(measured, rel=0.05)
