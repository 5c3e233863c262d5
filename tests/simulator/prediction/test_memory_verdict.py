"""Tests of what a GPU holds besides tensors, and of whether a run is said to fit."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import geartrain as gt


def predict_memory(workload, batch, workers=1, cluster="dgx-h100", **settings):
    return gt.Run(workload=workload, cluster=cluster, workers=workers, batch=batch, **settings).predict().memory[0]


@pytest.mark.parametrize(("fraction", "verdict"), [(0.7, "fits"), (0.86, "tight"), (0.99, "does not fit")])
def test_tensors_cannot_fill_the_whole_gpu(fraction, verdict):
    small = predict_memory("resnet18", 1000)
    memory = predict_memory("resnet18", round(1000 * fraction * small.limit / small.total))
    assert memory.total < memory.limit and memory.total < memory.reserved
    assert (memory.verdict, memory.fits) == (verdict, fraction < 0.99)


@pytest.mark.parametrize("workload", ["gpt2:num_layers=2", "gpt2:num_layers=2,attention=explicit"])
def test_verdict_says_where_the_capacity_lies_in_the_range(workload):
    memory = predict_memory(workload, 8)
    low = memory.required
    high = memory.required_high
    verdicts = [replace(memory, limit=limit).verdict for limit in (low - 1, low, high - 1, high)]
    assert verdicts == ["does not fit", "tight", "tight", "fits"]


@pytest.mark.extended
def test_range_of_qlora_covers_the_fp32_copies_unless_they_are_ruled_out():
    name = "llama-7b:vocab_size=1024,seq_len=1024,tuning=qlora,activation_checkpoint=full"
    unknown, without, prepared = (
        predict_memory(name + option, 16) for option in ("", ",prepare_for_kbit=false", ",prepare_for_kbit=true")
    )
    assert unknown.required == without.required
    assert without.required_high < prepared.required < unknown.required_high


def test_expandable_segments_lower_only_the_lower_end():
    usual, expandable = (
        predict_memory("gpt2:num_layers=2", 8, framework=name)
        for name in ("torchtune", "torchtune:expandable_segments=true")
    )
    assert expandable.required < usual.required
    assert expandable.required_high == pytest.approx(usual.required_high, abs=2)


@pytest.mark.extended
def test_freed_segments_stay_reserved_beside_the_logits():
    # A replay of this step's allocations with the caching allocator's rules reserves 2.62 GiB more than it allocates.
    name = "llama-7b:num_layers=8,dtype=bf16,tuning=qlora,lora_rank=64,lora_dropout=0.1,activation_checkpoint=full"
    memory = predict_memory(name, 8, framework="transformers")
    assert (memory.reserved - memory.total) / 2**30 == pytest.approx(2.62, rel=0.15)


def test_nccl_buffers_grow_with_the_mesh_and_cpus_have_no_overhead():
    one, sharded, mesh = (
        predict_memory("gpt2:num_layers=2", 4, workers, strategy=strategy).overhead.get("NCCL buffers", 0)
        for workers, strategy in [(1, "single"), (4, "fsdp"), (4, "parallel:dp_shard=2,tp=2")]
    )
    assert one == 0 < 2 * sharded == mesh
    assert not predict_memory("resnet18", 4, cluster="local").overhead


@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_checkpointed_block_keeps_what_pytorch_keeps(strategy):
    saved = []
    dtype = torch.bfloat16 if strategy == "fsdp" else torch.float32  # autocast leaves the residual stream in fp32
    block = nn.Sequential(nn.RMSNorm(64), nn.Linear(64, 64)).to(dtype)
    with torch.autograd.graph.saved_tensors_hooks(lambda tensor: saved.append(tensor.nbytes), lambda packed: packed):
        checkpoint(block, torch.ones(2048, 64, dtype=dtype, requires_grad=True), use_reentrant=False)
    llama = "llama-7b:hidden_size=64,intermediate_size=128,activation_checkpoint=blocks"
    shallow, deep = (predict_memory(f"{llama},num_layers={depth}", 128, 2, strategy=strategy) for depth in (2, 3))
    per_sample = (deep.kinds["activations"] - shallow.kinds["activations"]) / 64
    assert per_sample == pytest.approx(sum(saved), rel=0.02)


def test_megatron_spreads_experts_over_tensor_parallel_ranks():
    pytest.importorskip("transformers")
    by_ep, by_both = (
        predict_memory("qwen3-30b-a3b:num_layers=1,vocab_size=256,num_experts=1024", 8, 8, strategy=strategy)
        for strategy in ("megatron:ep=8", "megatron:ep=4,tp=2")
    )
    assert by_both.kinds["parameters"] == pytest.approx(by_ep.kinds["parameters"], rel=0.03)


def test_offloading_frees_the_inputs_of_checkpointed_blocks():
    kept, offloaded = (
        predict_memory("gpt2:num_layers=2", 8, strategy="parallel:activation_checkpoint=full", framework=framework)
        for framework in ("torchtune", "torchtune:offloads_activations=true")
    )
    assert kept.total - offloaded.total == 2 * 8 * 1024 * 768 * 2


@pytest.mark.extended
def test_range_of_sharded_lora_covers_the_inputs_that_fsdp1_retains():
    name = "llama-7b:num_layers=8,vocab_size=1024,seq_len=1024,dtype=bf16,tuning=lora"
    settings = {"workers": 2, "strategy": "fsdp:activation_checkpoint=full"}
    either, fsdp2 = (
        predict_memory(name, 8, framework=framework, **settings)
        for framework in ("transformers", "transformers:may_use_fsdp1=false")
    )
    assert either.required == fsdp2.required
    assert either.required_high - fsdp2.required_high == pytest.approx(8 * 4 * 1024 * 4096 * 2, abs=2)


def test_verdict_names_the_host_memory_that_it_does_not_cover():
    run = gt.Run(workload="gpt2:num_layers=2", cluster="dgx-h100", workers=1, batch=1, strategy="fsdp:cpu_offload=true")
    memory = run.predict().memory[0]
    assert replace(memory, host_limit=None).unchecked_host_bytes == sum(memory.host.values()) > 0
    assert replace(memory, host_limit=2**40).unchecked_host_bytes == 0


@pytest.mark.parametrize(("strategy", "on_host"), [("zero2", False), ("zero3", True)])
def test_only_stage_3_offloads_the_parameters_of_a_single_gpu(strategy, on_host):
    memory = predict_memory("gpt2:num_layers=2", 1, strategy=f"{strategy}:cpu_offload=true", framework="deepspeed")
    assert ("parameters" in memory.host) == on_host
