"""Translation of a row of a table of training runs into a workload, cluster, parallel layout and framework."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from typing import Any

from benchmarks.accuracy.run_tables.columns import RunSettings, split_words
from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.core.framework import FrameworkSpec
from geartrain.simulator.cluster import Cluster, resolve_gpu_name, typical_cluster
from geartrain.simulator.cluster.what_if import with_cluster_value
from geartrain.simulator.graph.framework_profiles import (
    load_framework,
    load_framework_for_workload,
    resolve_framework_name,
)
from geartrain.simulator.graph.model_structure import analyze_structure
from geartrain.simulator.models.hf_builtin_configs import find_builtin_hf_config
from geartrain.simulator.models.workloads import find_preset, get_workload
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.memory_remedy import accumulate_until_fit
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.strategies.model_parallel.parallel import Parallel

_PRESET_BY_FAMILY = {"llama": "llama3-8b", "gpt": "gpt3-1.3b", "bert": "bert-large"}
_FUSED_KERNEL_BY_NOTE = {"fused norm": "norm", "fused softmax": "softmax", "fused loss": "loss", "chunked loss": "loss"}
_DEFAULT_ETHERNET_GBIT = 100
_OFFLOADING_NOTE = "activations offloaded"
_KBIT_REMARK = "prepare_model_for_kbit_training"
_NEGATION = re.compile(r"\b(no|not|without|never|unlike|instead of|disabled|off)\b")
_TARGETS_BY_GROUP = {
    **dict.fromkeys(("attention", "attn"), ("q", "k", "v", "o")),
    **dict.fromkeys(("qkv", "qkv_proj", "c_attn", "query_key_value", "w_pack"), ("q", "k", "v")),
    "mlp": ("gate", "up", "down"),
    "gate_up_proj": ("gate", "up"),
}
_ATTENTION_KERNELS: dict[str | None, str] = {"flash1": "flash1", "flash3": "fastest"}

_cached_cluster = lru_cache(maxsize=64)(typical_cluster)
_cached_workload = lru_cache(maxsize=16)(get_workload)


def build_run_spec(run: RunSettings) -> tuple[RunSpec, list[str]]:
    """Convert a CSV row that describes a training run to a `RunSpec`, and list the values assumed for empty fields.

    Raises:
        ConfigurationError: If the row is inconsistent, names an unknown model or GPU, or has a setting that cannot be
            predicted.
    """
    assumptions = list[str]()
    cluster = _build_cluster(run, assumptions)
    framework = _framework_spec(run, assumptions)
    spec = RunSpec(
        workload=_cached_workload(_workload_spec_string(run, framework, assumptions), cluster.nodes[0].device),
        cluster=cluster,
        strategy=_build_parallel_strategy(run, framework, assumptions),
        ranks=run.gpus,
        batch=run.global_batch,
        framework=framework,
    )
    if run.loss_kernel != "none" and "loss" not in load_framework_for_workload(framework, spec.workload).fused:
        raise ConfigurationError("loss_kernel can be predicted only for a 16-bit transformer")
    if run.recompute == "some_blocks":
        assumptions.append("recompute is some_blocks: assumed half of the blocks")
        spec = _with_recomputed_blocks(spec, quarters=2)
    if run.micro_batch is None and run.pp == 1:
        spec = _with_largest_fitting_microbatch(spec, run.global_batch * run.tp * run.cp // run.gpus)
    if run.recompute is None:
        quarters = next((count for count in range(5) if predict(_with_recomputed_blocks(spec, count)).fits), 4)
        assumptions.append(f"recompute is empty: assumed {quarters / 4:.0%} of the blocks, as few as memory allows")
        spec = _with_recomputed_blocks(spec, quarters)
    return spec, assumptions


def _build_cluster(run: RunSettings, assumptions: list[str]) -> Cluster:
    gpu = resolve_gpu_name(run.device)
    if run.device_gib:
        with suppress(ConfigurationError):  # some GPUs come in several sizes
            gpu = resolve_gpu_name(f"{run.device}-{run.device_gib:.0f}gb")
    node_gbit = run.node_gbit or (_DEFAULT_ETHERNET_GBIT if run.network == "ethernet" else None)
    bandwidth = node_gbit * 1e9 / 8 if node_gbit else None
    cluster = _cached_cluster(gpu, run.gpus, gpus_per_node=run.gpus_per_node, node_bandwidth=bandwidth)
    node = cluster.nodes[0]
    if run.node_gbit is None and run.gpus > node.devices_per_node:
        assumptions.append(f"node_gbit is empty: assumed {node_gbit or f'the usual network of {gpu}'}")
    if run.device_gib and abs(run.device_gib * 2**30 / node.device.memory - 1) > 0.15:
        assumptions.append(f"device_gib is {run.device_gib:g}: assumed a variant of {gpu} with that much memory")
        return with_cluster_value(cluster, "device.memory", run.device_gib * 2**30)
    return cluster


def _workload_spec_string(run: RunSettings, framework: FrameworkSpec, assumptions: list[str]) -> str:
    """Return the string that selects a run's model: an architecture with its dimensions, or else the model's name."""
    options: dict[str, object] = {"seq_len": run.seq, "dtype": run.precision, "autocast": run.autocast}
    profile = load_framework(framework)
    if profile.own_models:  # saves tracing a step that the framework does not run
        options["autocast"] = False
    if run.attention:
        options["attention"] = run.attention if run.attention in ("explicit", "padded") else "fused"
    options |= _tuning_options(run, assumptions)
    if run.optimizer in ("adamw8bit", "sgd", "momentum"):
        options["optimizer"] = run.optimizer
    if run.precision is None:
        assumptions.append("precision is empty: assumed the model's default on that GPU")
    # Only built-in names are accepted: a table must not name code to run.
    names = [name for name in (run.model, run.hf_model) if name and (find_preset(name) or find_builtin_hf_config(name))]
    # Unlike other GPTs, that of Transformers computes its GELU in eight kernels.
    is_library_gpt = run.family == "gpt" and names and profile.name in ("transformers", "deepspeed")
    if run.family in _PRESET_BY_FAMILY and run.layers and run.hidden and not is_library_gpt:
        name = _PRESET_BY_FAMILY[run.family]
        options |= _transformer_dimensions(run, run.hidden, assumptions)
    elif names:
        name = names[0]
        if run.layers or run.hidden:
            assumptions.append(f"used the dimensions of the built-in {name}")
    elif run.family not in (None, "moe") and run.layers and run.hidden and run.ffn:
        assumptions.append(f"the family {run.family} is not built in: assumed a Llama of these dimensions")
        name = _PRESET_BY_FAMILY["llama"]
        options |= _transformer_dimensions(run, run.hidden, assumptions)
    else:
        raise ConfigurationError(
            f"cannot build the model {run.model or ''!r} of the family {run.family or ''!r}; "
            "give a built-in model (geartrain list workloads), or family llama, gpt or bert with layers and hidden"
        )
    given = ",".join(f"{key}={value}".lower() for key, value in options.items() if value is not None)
    return f"{name}:{given}" if given else name


def _tuning_options(run: RunSettings, assumptions: list[str]) -> dict[str, object]:
    """Return the workload options for a run's adapters and quantization."""
    if run.tuning == "full":
        if run.lora_rank or run.lora_targets or run.lora_dropout or run.quantizer != "none":
            raise ConfigurationError("tuning is full, but the row describes adapters or a quantizer")
        return {}
    for column, default in (("lora_rank", "16"), ("lora_targets", "all-linear"), ("lora_dropout", "0")):
        if getattr(run, column) is None:
            assumptions.append(f"{column} is empty: assumed {default}")
    options: dict[str, object] = {"tuning": run.tuning, "lora_rank": run.lora_rank, "lora_dropout": run.lora_dropout}
    if run.lora_targets and run.lora_targets.lower() not in ("all", "all-linear", "all_linear", "all linear"):
        targets: list[str] = []
        for word in split_words(run.lora_targets):
            targets.extend(_TARGETS_BY_GROUP.get(word, (word,)))
        options["lora_targets"] = "+".join(targets)
    if run.quantizer != "none":
        options |= {"tuning": "qlora", "quantizer": run.quantizer}
    if options["tuning"] != "qlora":
        return options
    if run.family == "moe":
        assumptions.append("QLoRA of a mixture of experts: assumed that the experts are quantized too")
        options["quantize_experts"] = True
    if _mentions(run, _KBIT_REMARK, assumptions) and run.quantizer not in ("gptq", "awq"):
        options["prepare_for_kbit"] = True
        if run.precision in ("bf16", "fp16"):
            options["dtype"] = f"{run.precision}_mixed"
    return options


def _mentions(run: RunSettings, phrase: str, assumptions: list[str]) -> bool:
    """Return whether a row's free text names a setting that has no column, in a clause that does not deny it."""
    for clause in re.split("[;,.:]", f"{run.note};{run.caveat}".lower()):
        if phrase in clause and not _NEGATION.search(clause):
            assumptions.append(f"the note or caveat mentions {phrase}: assumed that the run used it")
            return True
    return False


def _transformer_dimensions(run: RunSettings, hidden: int, assumptions: list[str]) -> dict[str, object]:
    """Return the workload options that give a Llama, GPT or BERT preset the dimensions of a run's model."""
    for column in ("heads", "ffn", "vocab", "seq"):
        if getattr(run, column) is None:
            assumptions.append(f"{column} is empty: assumed the usual value for the {run.family} family")
    heads = run.heads or max(1, hidden // 128)
    options: dict[str, object] = {
        "num_layers": run.layers,
        "hidden_size": hidden,
        "num_heads": heads,
        "vocab_size": run.vocab,
    }
    if run.family == "bert":
        return options | {"intermediate_size": run.ffn or 4 * hidden}
    options["tie_embeddings"] = run.tied
    if run.family != "gpt":
        return options | {"intermediate_size": run.ffn or hidden * 7 // 2, "num_kv_heads": run.kv_heads or heads}
    if run.kv_heads not in (None, heads):
        raise ConfigurationError(f"kv_heads is {run.kv_heads}, but a GPT model has as many as heads; give family llama")
    return options | {"intermediate_size": run.ffn or 4 * hidden, "dropout": run.dropout or 0.0, "n_positions": run.seq}


def _framework_spec(run: RunSettings, assumptions: list[str]) -> FrameworkSpec:
    """Return the framework of a run, such as "torchtitan:compile=true"."""
    notes = [note.strip() for note in re.split("[;,]", run.note.lower()) if note.strip()]
    assumptions += [
        f"the note {note!r} has no effect" for note in notes if note not in (*_FUSED_KERNEL_BY_NOTE, _OFFLOADING_NOTE)
    ]
    profile = _choose_framework_profile(run, assumptions)
    fused = [_FUSED_KERNEL_BY_NOTE[note] for note in notes if note in _FUSED_KERNEL_BY_NOTE]
    if run.loss_kernel != "none":
        fused.append("loss")
    if run.optimizer == "adamw_fused":
        fused.append("optimizer")
    if _mentions(run, "unsloth kernels", assumptions):
        fused.extend(sorted(load_framework("unsloth").fused))
    # The Trainer runs the optimizer that it is given. Other frameworks replace AdamW with their own.
    unfused = ("optimizer",) if run.optimizer == "adamw" and profile == "transformers" else None
    if profile == "torchtune" and "loss" not in fused:
        unfused = ("loss",)
    is_unknown = run.framework is not None and not _has_profile(run.framework)
    if is_unknown:
        assumptions.append("the allocator of an unknown framework: assumed that it may avoid fragmentation")
    offloads_only_optimizer = "optimizer" in run.offload and "parameters" not in run.offload
    if offloads_only_optimizer and run.pp > 1:
        raise ConfigurationError("a pipeline that offloads only its optimizer cannot be predicted")
    if offloads_only_optimizer and profile != "deepspeed":
        assumptions.append("only the optimizer is offloaded: assumed DeepSpeed's ZeRO-Offload")
    options = {
        "compile": run.compile,
        "offloads_activations": _OFFLOADING_NOTE in notes or "activations" in run.offload or None,
        "tp_overlap": run.tp_overlap,
        "deduplicates_tokens": _mentions(run, "deepep", assumptions) or None,
        "attention_kernel": _ATTENTION_KERNELS.get(run.attention),
        "fused": tuple(dict.fromkeys(fused)) or None,
        "unfused": unfused,
        "expandable_segments": is_unknown or None,
        "zero_engine": (offloads_only_optimizer and profile != "deepspeed") or None,
        "offloads_parameters": False if offloads_only_optimizer else None,
        "chunks_logits": run.loss_kernel != "none" or None,
    }
    if is_unknown:
        options["measured_runs"] = 0  # those of the profile that stands in for it do not count
    return FrameworkSpec(profile).with_options(**options)


def _has_profile(framework: str) -> bool:
    try:
        resolve_framework_name(framework)
    except UnknownNameError:
        return False
    return True


def _choose_framework_profile(run: RunSettings, assumptions: list[str]) -> str:
    if _has_profile(run.framework or "eager"):
        name = resolve_framework_name(run.framework or "eager")
    else:
        name = _guess_similar_framework(run)
        assumptions.append(f"no profile of the framework {run.framework!r}: assumed {name}")
    if run.framework is None:
        assumptions.append("framework is empty: assumed eager PyTorch")
    if name == "transformers" and run.zero in (1, 2) and not _mentions(run, "fsdp", assumptions):
        assumptions.append("ZeRO under the Hugging Face Trainer: assumed DeepSpeed")
        return "deepspeed"
    if name == "megatron" and run.attention == "explicit":
        assumptions.append("Megatron-LM with unfused attention: assumed a release before Transformer Engine")
        return "megatron-deepspeed"
    return name


def _guess_similar_framework(run: RunSettings) -> str:
    """Choose a known training framework to stand in for an unknown one, by its name or else by its parallelism."""
    words = re.findall(r"[a-z]+", str(run.framework).lower())
    if "unsloth" in words:
        return "unsloth"
    if "deepspeed" in words and "megatron" not in words:
        return "deepspeed"
    for candidate in ("".join(words[:2]), *words):
        with suppress(UnknownNameError):
            if (name := resolve_framework_name(candidate)) != "eager":
                return name
    if (run.zero or 0) >= 2:
        return "torchtitan"
    return "megatron" if run.tp * run.pp > 1 else "eager"


def _build_parallel_strategy(run: RunSettings, framework: FrameworkSpec, assumptions: list[str]) -> Parallel:
    model_ranks = run.tp * run.pp * run.cp
    dp = run.dp or max(1, run.gpus // model_ranks)
    if dp * model_ranks != run.gpus:
        raise ConfigurationError(f"dp x tp x pp x cp is {dp * model_ranks}, but gpus is {run.gpus}")
    sequence_parallel = load_framework(framework).splits_whole_sequence if run.sp is None else run.sp
    if run.sp is None and run.tp > 1:
        assumptions.append(f"sp is empty: assumed {int(sequence_parallel)}")
    ep_can_span_tp = run.ep % run.tp == 0 and (sequence_parallel or run.ep > dp)
    if ep_can_span_tp and load_framework(framework).shards_experts_over_tp:
        run = run.model_copy(update={"ep": run.ep // run.tp})  # the row's `ep` includes the tensor-parallel ranks
    return Parallel(
        tp=run.tp,
        pp=run.pp,
        cp=run.cp,
        ep=run.ep,
        sequence_parallel=run.tp > 1 and sequence_parallel,
        vocab_parallel=run.tp > 1,
        reduce_dtype=run.grad_reduce,
        **_zero_sharding_options(run, framework, dp, assumptions),
        **_microbatch_options(run, dp, assumptions),
        cpu_offload=bool(run.offload - {"activations"}),
        activation_checkpoint="none" if run.recompute is None or run.recompute == "some_blocks" else run.recompute,
    )


def _zero_sharding_options(
    run: RunSettings, framework: FrameworkSpec, dp: int, assumptions: list[str]
) -> dict[str, Any]:
    """Return the options of `Parallel` for a run's ZeRO stage. Its `shard` includes the context-parallel ranks."""
    if run.zero is None and dp > 1:
        assumptions.append("zero is empty: assumed that nothing is sharded")
    if not run.zero:
        return {"dp_shard": run.ep, "param_shard": "off", "grad_shard": "off", "optim_shard": "off"}
    dp_shard = max(run.ep, min(dp, run.shard // run.cp)) if run.shard else dp
    if run.zero == 1:
        return {"dp_shard": dp_shard, "param_shard": "off", "grad_shard": "off"}
    profile = load_framework(framework)
    if run.zero == 2 and (profile.flat_buffers or profile.zero_engine):  # unlike FSDP, these keep all parameters
        return {"dp_shard": dp_shard, "param_shard": "off"}
    return {"dp_shard": dp_shard, "reshard_after_forward": run.zero == 3}


def _microbatch_options(run: RunSettings, dp: int, assumptions: list[str]) -> dict[str, Any]:
    local_batch = max(1, run.global_batch // dp)
    size = run.micro_batch or (1 if run.pp > 1 else local_batch)
    if run.micro_batch is None:
        assumptions.append(f"micro_batch is empty: assumed {1 if run.pp > 1 else 'the largest that fits'}")
    count = -(-local_batch // size)
    if run.micro_batch and run.global_batch % (size * dp):
        assumptions.append("global_batch is not a multiple of micro_batch x dp: assumed smaller micro-batches")
    if run.pp > 1 and run.vp > 1:
        if count % run.pp == 0:
            return {"num_microbatches": count, "schedule": "interleaved", "virtual_stages": run.vp}
        assumptions.append("the number of micro-batches is not a multiple of pp: predicted without virtual stages")
    return {"num_microbatches": count}


def _with_largest_fitting_microbatch(spec: RunSpec, local_batch: int) -> RunSpec:
    """Split the `local_batch` samples of a replica into the fewest micro-batches that fit, or else single samples."""
    if fitting := accumulate_until_fit(spec):
        return fitting.spec
    assert isinstance(spec.strategy, Parallel)
    return replace(spec, strategy=replace(spec.strategy, num_microbatches=max(1, local_batch)))


def _with_recomputed_blocks(spec: RunSpec, quarters: int) -> RunSpec:
    """Return the run with full activation checkpointing in `quarters` of every four repeated blocks."""
    assert isinstance(spec.strategy, Parallel)
    names = [block.name for block in analyze_structure(spec.workload).blocks if block.name[-1:].isdigit()]
    overrides = [f"{name}:activation_checkpoint=full" for index, name in enumerate(names) if index % 4 < quarters]
    return replace(spec, strategy=replace(spec.strategy, overrides="/".join(overrides) or None))
