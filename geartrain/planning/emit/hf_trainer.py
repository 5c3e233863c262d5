"""Write a plan as an Accelerate or DeepSpeed config, with matching arguments for the Hugging Face Trainer and PEFT."""

from __future__ import annotations

import json
from importlib import resources
from typing import Any

from geartrain.auto.layout_search.space import LAYOUTS_BY_FRAMEWORK, CandidateLayout
from geartrain.planning.emit.target import (
    HF_KEY_BY_MODEL_OPTION,
    LAUNCH_SCRIPT,
    MASTER_ADDR_ARGUMENT,
    NODE_RANK_ARGUMENT,
    TargetFramework,
    count_nodes,
    planned_layout,
    render_launch_script,
    torchrun_command,
)
from geartrain.planning.export import ModelAndClusterNames
from geartrain.planning.model_source import find_model_source
from geartrain.planning.rental_cost import JobEstimate
from geartrain.planning.settings import DEEPSPEED, TRANSFORMERS, with_fused_loss
from geartrain.simulator.models.workload_options import resolve_workload_options, target_name
from geartrain.simulator.workload.low_precision import BITSANDBYTES_QUANTIZERS
from geartrain.simulator.workload.spec import Workload

_LOADER_WORKERS_PER_GPU = 8
_TORCH_DTYPE_NAMES = {"bf16": "bfloat16", "fp16": "float16", "fp32": "float32"}
_HF_MODULE_NAMES = {"head": "lm_head"} | {name: f"{name}_proj" for name in ("q", "k", "v", "o", "gate", "up", "down")}
_CLASS_BY_CONFIG_FILE = {
    "training_args.json": "transformers.TrainingArguments",
    "lora_config.json": "peft.LoraConfig",
    "quantization_config.json": "transformers.BitsAndBytesConfig",
}


def _render_accelerate_files(job: JobEstimate, names: ModelAndClusterNames) -> dict[str, str]:
    layout = planned_layout(job)
    dtype = job.plan.request.workload.dtype
    config: dict[str, Any] = {
        "compute_environment": "LOCAL_MACHINE",
        "distributed_type": "MULTI_GPU" if layout.ranks > 1 else "NO",
        "mixed_precision": "no" if dtype == "fp32" else dtype,
        "num_machines": count_nodes(job),
        "num_processes": layout.ranks,
    }
    arguments = _training_arguments(job)
    if layout.dp_shard > 1:
        config |= _accelerate_fsdp_settings(layout)
        arguments["gradient_checkpointing"] = False  # FSDP applies it
        # By default the Trainer accumulates unsharded gradients, which takes far more memory.
        arguments["accelerator_config"] = {"gradient_accumulation_kwargs": {"sync_each_batch": True}}
    command = ['accelerate launch --config_file "$here/accelerate.yaml"']
    if layout.ranks == 1:  # the Trainer would use every visible GPU, with DataParallel and a larger batch
        command.insert(0, 'CUDA_VISIBLE_DEVICES=$(echo "${CUDA_VISIBLE_DEVICES:-0}" | cut -d, -f1)')
    if count_nodes(job) > 1:
        config["main_process_port"] = 29500
        command += [f"--machine_rank {NODE_RANK_ARGUMENT}", f"--main_process_ip {MASTER_ADDR_ARGUMENT}"]
    import yaml

    return {"accelerate.yaml": yaml.safe_dump(config), **_render_trainer_files(job, names, arguments, command)}


def _accelerate_fsdp_settings(layout: CandidateLayout) -> dict[str, Any]:
    settings = {
        "distributed_type": "FSDP",
        "fsdp_config": {
            "fsdp_version": 2,
            "fsdp_auto_wrap_policy": "TRANSFORMER_BASED_WRAP",
            "fsdp_reshard_after_forward": layout.sharding == "zero3",
            "fsdp_activation_checkpointing": layout.activation_checkpoint == "full",
            "fsdp_offload_params": layout.cpu_offload,
            "fsdp_cpu_ram_efficient_loading": True,
            "fsdp_state_dict_type": "SHARDED_STATE_DICT",
        },
    }
    if layout.dp_replicate > 1:
        degrees = {"dp_replicate": layout.dp_replicate, "dp_shard": layout.dp_shard}
        settings["parallelism_config"] = {f"parallelism_config_{axis}_size": size for axis, size in degrees.items()}
    return settings


def zero_stage(layout: CandidateLayout) -> int:
    """Return the stage with which DeepSpeed runs a layout."""
    if layout.dp_shard == 1:  # the plan offloads parameters too, which only stage 3 can
        return 3 if layout.cpu_offload else 0
    return int(layout.sharding.removeprefix("zero"))


def _render_deepspeed_files(job: JobEstimate, names: ModelAndClusterNames) -> dict[str, str]:
    layout = planned_layout(job)
    dtype = job.plan.request.workload.dtype
    stage = zero_stage(layout)
    zero: dict[str, Any] = {"stage": stage, "overlap_comm": True}
    if stage == 3:
        zero["stage3_gather_16bit_weights_on_model_save"] = True
    if layout.cpu_offload:
        zero["offload_optimizer"] = {"device": "cpu", "pin_memory": True}
        if stage == 3:
            zero["offload_param"] = {"device": "cpu", "pin_memory": True}
    config = {
        "train_batch_size": layout.batch,
        "train_micro_batch_size_per_gpu": layout.microbatch_size,
        "gradient_accumulation_steps": layout.num_microbatches,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": dtype == "bf16"},
        "fp16": {"enabled": dtype == "fp16"},
        "zero_optimization": zero,
    }
    arguments = _training_arguments(job) | {"deepspeed": "deepspeed.json"}
    return {
        "deepspeed.json": _format_json(config),
        **_render_trainer_files(job, names, arguments, torchrun_command(job)),
    }


def planned_arguments(job: JobEstimate) -> dict[str, Any]:
    """Return those arguments of `transformers.TrainingArguments` that the planner chooses."""
    layout = planned_layout(job)
    arguments: dict[str, Any] = {
        "per_device_train_batch_size": layout.microbatch_size,
        "gradient_accumulation_steps": layout.num_microbatches,
        "gradient_checkpointing": layout.activation_checkpoint == "full",
    }
    if "loss" in job.plan.request.framework_profile.fused:
        arguments["use_liger_kernel"] = True
    if job.plan.request.workload.recipe.optimizer == "adamw8bit":
        arguments["optim"] = "adamw_bnb_8bit"
    return arguments


def required_packages(job: JobEstimate) -> list[str]:
    """Return the packages that train.py needs."""
    recipe = job.plan.request.workload.recipe
    framework = job.plan.request.framework_profile
    is_needed = {
        "peft": recipe.lora is not None,
        "bitsandbytes": recipe.tuning == "qlora" or recipe.optimizer == "adamw8bit",
        "liger-kernel": "loss" in framework.fused,
        "deepspeed": framework.name == "deepspeed",
    }
    return ["geartrain", "transformers", "accelerate", "datasets", *filter(is_needed.get, is_needed)]


def _training_arguments(job: JobEstimate) -> dict[str, Any]:
    request = job.plan.request
    dtype = request.workload.dtype
    arguments = planned_arguments(job) | {"bf16": dtype == "bf16", "fp16": dtype == "fp16"}
    if "use_liger_kernel" in arguments:
        with_fused_loss(request.workload, TRANSFORMERS)  # raises if the Trainer would ignore it
        # Only the loss was predicted as fused.
        arguments["liger_kernel_config"] = dict.fromkeys(("rope", "rms_norm", "layer_norm", "swiglu", "geglu"), False)
    if job.length and job.length.notes:  # the number of steps may rest on estimated tokens
        arguments["num_train_epochs"] = job.length.epochs
    elif job.length:
        arguments["max_steps"] = job.num_steps
    if not job.seq_len:  # by default, the GPU would wait while the training process decodes each image or clip
        arguments["dataloader_num_workers"] = _LOADER_WORKERS_PER_GPU
    return arguments


def _lora_configs(workload: Workload) -> dict[str, dict[str, Any]]:
    """Return the keyword arguments for PEFT and bitsandbytes that LoRA and QLoRA need, by file name."""
    lora = workload.recipe.lora
    if lora is None:
        return {}
    targets = [_HF_MODULE_NAMES.get(target_name(target), target) for target in lora.targets]
    adapters = {"r": lora.rank, "target_modules": targets or "all-linear", "lora_dropout": lora.dropout}
    if lora.modules_to_save:
        adapters["modules_to_save"] = list(lora.modules_to_save)
    configs: dict[str, dict[str, Any]] = {"lora_config.json": adapters}
    if lora.quantizer in BITSANDBYTES_QUANTIZERS:  # a GPTQ or AWQ checkpoint brings its own settings
        configs["quantization_config.json"] = {
            "load_in_4bit": True,
            "bnb_4bit_quant_type": lora.quantizer,
            "bnb_4bit_use_double_quant": True,
            "bnb_4bit_compute_dtype": _TORCH_DTYPE_NAMES[workload.dtype],
            "bnb_4bit_quant_storage": _TORCH_DTYPE_NAMES[workload.dtype],  # only floats can be sharded
        }
    return configs


def _script_settings(job: JobEstimate, names: ModelAndClusterNames) -> dict[str, Any] | None:
    """Return what train.py needs to know about a text model of Transformers, or None for other models."""
    workload = job.plan.request.workload
    source = find_model_source(workload)
    if workload.spec is None or source is None or source.head is None:
        return None
    options = resolve_workload_options(workload.spec)
    sizes = {HF_KEY_BY_MODEL_OPTION.get(key, key): value for key, value in options.model_options.items()}
    sizes.pop("seq_len", None)
    load_options = {"dtype": _TORCH_DTYPE_NAMES[workload.dtype if workload.recipe.lora else "fp32"]}
    if kernel := {"explicit": "eager", "fused": "flash_attention_2"}.get(str(sizes.pop("attention", None))):
        load_options["attn_implementation"] = kernel
    # Packing with "auto" would add a mask that was not planned.
    may_pack = workload.recipe.model_options.get("attention") != "auto"
    return {
        "model": None if sizes else source.name,  # a resized model has no checkpoint
        "data": names.data,
        "head": source.head,
        "seq_len": job.seq_len,
        "packing": bool(job.length and job.length.is_packed and may_pack),
        "load_options": load_options,
        "config": {**source.config, **sizes},
    }


def _render_trainer_files(
    job: JobEstimate, names: ModelAndClusterNames, arguments: dict[str, Any], command: list[str]
) -> dict[str, str]:
    workload = job.plan.request.workload
    configs = {"training_args.json": arguments, **_lora_configs(workload)}
    files = {name: _format_json(config) for name, config in configs.items()}
    if settings := _script_settings(job, names):
        files["job.json"] = _format_json(settings)
        files["train.py"] = resources.files(__package__).joinpath("trainer_script.py").read_text("utf-8")
        usage = f"Usage: sh {LAUNCH_SCRIPT} [--data FILE] [--model NAME] [--dry-run]"
        return files | {LAUNCH_SCRIPT: render_launch_script(job, usage, [*command, '"$here/train.py"'])}
    uses = " and ".join(f"{name} to {_CLASS_BY_CONFIG_FILE[name]}" for name in configs)
    usage = f"Usage, in this folder: sh {LAUNCH_SCRIPT} SCRIPT.py [ARGS]. The script must pass the values in {uses}."
    lora = workload.recipe.lora
    if lora:
        usage += f" It must load the base model in {_TORCH_DTYPE_NAMES[workload.dtype]}."
    if lora and not job.seq_len and not lora.modules_to_save:
        usage += " Name a new classifier in modules_to_save, or its weights stay frozen."
    if "dataloader_num_workers" in arguments:
        usage += " An IterableDataset must split its samples among the loader's workers."
    if lora and lora.quantizer in BITSANDBYTES_QUANTIZERS and lora.prepare_for_kbit is False:
        usage += " It must not call prepare_model_for_kbit_training, which needs more memory."
    if planned_layout(job).activation_checkpoint == "full" and not arguments["gradient_checkpointing"]:
        usage += " Leave gradient_checkpointing off: FSDP checkpoints the activations."
    return files | {LAUNCH_SCRIPT: render_launch_script(job, usage, command)}


def _format_json(config: dict[str, Any]) -> str:
    return json.dumps(config, indent=2) + "\n"


ACCELERATE_TARGET: TargetFramework = TargetFramework(
    framework=TRANSFORMERS,
    optimizers=("adamw", "adam", "adamw8bit"),
    layout_space=lambda workload: LAYOUTS_BY_FRAMEWORK["transformers"],
    render=_render_accelerate_files,
)
DEEPSPEED_TARGET: TargetFramework = TargetFramework(
    framework=DEEPSPEED,
    layout_space=lambda workload: LAYOUTS_BY_FRAMEWORK["deepspeed"],
    render=_render_deepspeed_files,
)
