"""Each framework's own parser accepts the files that `plan` writes, and finds the planned layout in them."""

import json
import os
import sys
import typing
from dataclasses import replace

import pytest
import typing_extensions

import geartrain as gt
from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.auto.layout_search.space import CandidateLayout
from geartrain.planning.emit.registry import EMIT_TARGETS
from geartrain.planning.export import ModelAndClusterNames
from geartrain.planning.job_length import length_in_tokens
from geartrain.planning.rental_cost import JobEstimate
from geartrain.planning.types import Plan, PlanRequest
from geartrain.simulator.cluster import typical_cluster
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.prediction.analytical import predict
from tests.planning.emit.launch import capture_launch, torchrun_launch

# The frameworks warn of missing GPU libraries when they are imported.
pytestmark = [pytest.mark.newest_torch, pytest.mark.filterwarnings("ignore")]

SHARDED = CandidateLayout(ranks=16, batch=128, dp_shard=16, num_microbatches=4)
PIPELINED = replace(SHARDED, dp_shard=2, tp=2, cp=2, pp=2, sequence_parallel=True, activation_checkpoint="full")
MODEL_PARALLEL_CASES = [
    ("llama3-8b", PIPELINED),
    ("llama3-8b", replace(PIPELINED, schedule="interleaved", virtual_stages=3)),
    ("qwen3-30b-a3b", replace(SHARDED, dp_shard=8, pp=2, ep=4)),
]


def write_plan(folder, target_name, model, layout):
    """Write the files for `layout`, or for the layout that the planner chooses if it is None. Return the layout."""
    if layout is None:
        result = gt.plan(workload=model, gpu="h100", workers=8, batch=16, tokens="1B", emit=target_name)
        files, layout = result.config_files, result.plan.best.layout
    else:
        target, cluster = EMIT_TARGETS[target_name], typical_cluster("h100", layout.ranks)
        request = PlanRequest(
            workload=get_workload(model), cluster=cluster, ranks=layout.ranks, framework=target.framework
        )
        step = predict(request.run_spec(layout.to_parallel_strategy(), layout.ranks, layout.batch))
        job = JobEstimate(
            Plan(request=request, best=PlanCandidate(analytical=step, layout=layout)), length_in_tokens(1e9)
        )
        files = target.render(job, ModelAndClusterNames(kind="workload", model_name=model, cluster="h100"))
    for name, text in files.items():
        (folder / name).write_text(text)
    return layout


def script_arguments(folder, layout, *arguments):
    """Check the world size with torchrun's parser, and return the arguments of the training script."""
    ranks, command = torchrun_launch(folder, *arguments)
    assert ranks == layout.ranks
    return command[2:] if command[0] == "-m" else command[1:]


@pytest.fixture
def torchtitan_loader(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(tmp_path)
    yield pytest.importorskip("torchtitan.config.loader").ConfigLoader()
    sys.modules.pop("torchtitan_plan", None)


@pytest.mark.parametrize(("model", "layout"), MODEL_PARALLEL_CASES)
def test_torchtitan_loads_the_recipe(model, layout, tmp_path, torchtitan_loader):
    import torch

    layout = write_plan(tmp_path, "torchtitan", model, layout)
    config = torchtitan_loader.load(script_arguments(tmp_path, layout))
    mesh, training = config.parallelism, config.training
    assert (mesh.data_parallel_replicate_degree, mesh.data_parallel_shard_degree) == (
        layout.dp_replicate,
        layout.dp_shard,
    )
    assert (mesh.tensor_parallel_degree, mesh.context_parallel_degree) == (layout.tp, layout.cp)
    assert (mesh.pipeline_parallel_degree, mesh.expert_parallel_degree) == (layout.pp, layout.ep)
    tokens = training.num_tokens_per_microbatch_per_dp_rank * layout.num_microbatches * layout.dp
    assert tokens == training.num_tokens_per_train_step == layout.batch * get_workload(model).recipe.seq_len
    assert (config.activation_remat is None) == (layout.activation_checkpoint == "none")
    with torch.device("meta"):
        module = config.model.build()
    chunks = mesh.pipeline_parallel_module_fqns_per_model_part or [[""]]
    assert len(chunks) == layout.pp * layout.virtual_stages
    parameters = [p for chunk in chunks for name in chunk for p in module.get_submodule(name).parameters()]
    assert sum(p.numel() for p in parameters) == get_workload(model).num_parameters


@pytest.mark.parametrize(
    ("model", "layout"),
    [
        *MODEL_PARALLEL_CASES,
        ("llama3-8b", None),
        ("llama2-7b:dtype=fp8", SHARDED),
        ("qwen3-30b-a3b", replace(PIPELINED, ep=2)),
    ],
)
def test_megatron_validates_the_flags(model, layout, tmp_path, monkeypatch):
    monkeypatch.setattr(typing, "override", typing_extensions.override, raising=False)  # new in Python 3.12
    arguments = pytest.importorskip("megatron.training.arguments")
    layout = write_plan(tmp_path, "megatron", model, layout and replace(layout, sharding="zero1"))
    # Rotary embeddings are fused by Transformer Engine, which needs a GPU.
    flags = script_arguments(tmp_path, layout, "--mock-data", "--tokenizer-type=NullTokenizer", "--no-rope-fusion")
    monkeypatch.setattr(sys, "argv", ["pretrain_gpt.py", *flags])
    monkeypatch.setattr(arguments, "is_te_min_version", lambda version: True)
    monkeypatch.setattr(arguments, "get_device_arch_version", lambda: 9)
    monkeypatch.setattr("torch.cuda.get_device_capability", lambda: (9, 0))
    monkeypatch.setenv("WORLD_SIZE", str(layout.ranks))
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", "1")
    args = arguments.validate_args(arguments.parse_args())
    config = arguments.core_transformer_config_from_args(args)
    assert args.data_parallel_size == layout.dp
    assert args.global_batch_size == args.micro_batch_size * layout.num_microbatches * layout.dp == layout.batch
    assert (config.tensor_model_parallel_size, config.context_parallel_size) == (layout.tp, layout.cp)
    assert config.pipeline_model_parallel_size == layout.pp
    assert config.expert_model_parallel_size == (layout.ep * layout.tp if config.num_moe_experts else 1)
    assert (config.virtual_pipeline_model_parallel_size or 1) == layout.virtual_stages
    assert (config.recompute_granularity or "none") == layout.activation_checkpoint
    assert config.cross_entropy_loss_fusion and config.cross_entropy_fusion_impl == "te"
    assert bool(config.fp8) == ("fp8" in model)


@pytest.mark.parametrize(
    ("layout", "stage"),
    [
        (replace(SHARDED, dp_shard=1), 0),
        (replace(SHARDED, sharding="zero1"), 1),
        (replace(SHARDED, sharding="zero2", cpu_offload=True), 2),
        (replace(SHARDED, cpu_offload=True), 3),
    ],
)
def test_deepspeed_loads_the_config(layout, stage, tmp_path, monkeypatch):
    deepspeed = pytest.importorskip("deepspeed")
    write_plan(tmp_path, "deepspeed", "llama3-8b", layout)
    assert script_arguments(tmp_path, layout, "--lr=1") == ["--lr=1"]
    monkeypatch.setattr(deepspeed.comm, "get_rank", lambda: 0)
    monkeypatch.setattr(deepspeed.comm, "get_world_size", lambda: layout.ranks)
    config = deepspeed.DeepSpeedConfig(str(tmp_path / "deepspeed.json"))
    assert (config.world_size, config.train_batch_size, config.gradient_accumulation_steps) == (16, 128, 4)
    assert config.zero_optimization_stage == stage and config.bfloat16_config.enabled
    assert (config.zero_config.offload_optimizer is not None) == layout.cpu_offload


@pytest.mark.parametrize(
    "layout",
    [
        CandidateLayout(ranks=1, batch=8, num_microbatches=8, activation_checkpoint="full"),
        replace(SHARDED, dp_shard=1),
        replace(SHARDED, activation_checkpoint="full"),
        replace(SHARDED, dp_shard=8, sharding="zero3_no_reshard"),
    ],
)
def test_accelerate_and_trainer_load_the_configs(layout, tmp_path, monkeypatch):
    launch = pytest.importorskip("accelerate.commands.launch")
    from accelerate import FullyShardedDataParallelPlugin, ParallelismConfig
    from peft import LoraConfig
    from transformers import BitsAndBytesConfig, TrainingArguments

    write_plan(tmp_path, "accelerate", "llama3-8b:tuning=qlora,lora_rank=8", layout)
    configs = {path.stem: json.loads(path.read_text()) for path in tmp_path.glob("*.json")}
    monkeypatch.setattr(os, "environ", dict(os.environ))  # both libraries write to it
    trainer = TrainingArguments(**configs["training_args"], use_cpu=True)
    assert trainer.per_device_train_batch_size * trainer.gradient_accumulation_steps * layout.ranks == layout.batch
    assert LoraConfig(**configs["lora_config"]).r == 8
    assert BitsAndBytesConfig(**configs["quantization_config"]).quantization_method() == "nf4"

    parsed = launch.launch_command_parser().parse_args(capture_launch(tmp_path, "accelerate", "train.py")[1:])
    args = launch._validate_launch_command(parsed)[0]
    assert (args.num_processes, args.mixed_precision, args.use_fsdp) == (layout.ranks, "bf16", layout.dp_shard > 1)
    checkpointing = trainer.gradient_checkpointing
    if args.use_fsdp:
        os.environ.update(launch.prepare_multi_gpu_env(args))
        plugin = FullyShardedDataParallelPlugin()
        assert (plugin.fsdp_version, plugin.reshard_after_forward) == (2, layout.sharding == "zero3")
        assert ParallelismConfig().dp_replicate_size == layout.dp_replicate
        checkpointing += plugin.activation_checkpointing
    assert checkpointing == (layout.activation_checkpoint == "full")


@pytest.mark.extended
def test_modules_to_save_reach_the_script_of_a_language_model(tmp_path):
    workload = "llama3.2-1b:tuning=lora,modules_to_save=embed_tokens+lm_head"
    write_plan(tmp_path, "accelerate", workload, CandidateLayout(ranks=1, batch=8, num_microbatches=8))
    assert json.loads((tmp_path / "lora_config.json").read_text())["modules_to_save"] == ["embed_tokens", "lm_head"]
    assert json.loads((tmp_path / "job.json").read_text())["head"] == "CausalLM"
