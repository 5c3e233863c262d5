"""Finds the fewest changes that make a job fit in memory. Each is predicted again."""

from __future__ import annotations

import math
from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations
from operator import itemgetter
from typing import Any

from geartrain.common.divisors import divisors
from geartrain.common.errors import ConfigurationError
from geartrain.core.options.fields import option_types
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.simulator.cluster.device import Device, find_device_preset
from geartrain.simulator.cluster.what_if import with_unlimited_nodes
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.bottleneck_types import FitStep, MemoryRemedy
from geartrain.simulator.prediction.prediction import Prediction, fits_host_memory
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.settings import (
    DEEPSPEED,
    TRAINER_FRAMEWORKS,
    can_fuse_loss,
    is_fine_tune,
    local_batch,
    micro_batch_size,
    trainer_framework,
    with_settings,
    with_workload_options,
)
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.model_parallel.fsdp import FSDP
from geartrain.strategies.model_parallel.zero import ZeRO1, ZeRO3
from geartrain.strategies.options import OffloadOptions

_MAX_SUGGESTED_RANKS = 4096
_MAX_SUGGESTED_MICROBATCHES = 1024
_MIN_SUGGESTED_SEQ_LEN = 512


Change = Mapping[str, Any]
"""Parsed arguments of `geartrain.predict`. The first names the change, and any others keep the rest of the job."""

_LABELS = {
    "micro_batch": "micro-batches of {}",
    "gradient_checkpointing": "activation checkpointing",
    "fused_loss": "use_liger_kernel=True",
    "optimizer": "8-bit AdamW",
    "lora": "LoRA",
    "qlora": "QLoRA",
    "seq_len": "sequences of {:,} tokens",
    "workers": "{} GPUs",
    "strategies": "{}",
}
_TRAINER_LABELS = _LABELS | {
    "micro_batch": "per_device_train_batch_size={}",
    "gradient_checkpointing": "gradient_checkpointing=True",
    "optimizer": 'optim="adamw_bnb_8bit"',
}


def larger_world_sizes(ranks: int) -> list[int]:
    """Return the powers of two above `ranks` that may be suggested for a model that does not fit."""
    return [2**power for power in range(ranks.bit_length(), _MAX_SUGGESTED_RANKS.bit_length())]


def required_accumulation_factor(prediction: Prediction) -> float:
    """Estimate the factor by which micro-batches must shrink for the step to fit; inf if none is enough."""
    memory = prediction.peak_memory
    activations = memory.kinds.get("activations", 0)
    available = (memory.limit or 0) - (memory.total - activations)
    return activations / available if available > 0 else math.inf


def find_memory_remedies(spec: RunSpec) -> list[MemoryRemedy]:
    """Return the shortest path to a fit on the same devices and, unless plain settings are enough, on more."""
    if remedy := _add_fewest_settings(spec, []):
        return [remedy]
    remedies = [shortest_path_to_fit(spec)]
    for ranks in larger_world_sizes(spec.ranks):
        more = {"workers": ranks, **use_strategy(spec, DDP()), "batch": math.ceil(spec.batch / ranks) * ranks}
        if remedy := _add_fewest_settings(spec, [more]):
            remedies.append(remedy)
            break
    return [remedy for remedy in remedies if remedy]


def find_remedies_without_auto(spec: RunSpec) -> list[MemoryRemedy]:
    """Return the remedies of the same job with the default strategy, since `auto` accepts no settings."""
    strategy = DDP() if spec.ranks > 1 else Single()
    plain = replace(spec, strategy=strategy)
    if spec.framework is None and is_fine_tune(spec.workload):
        plain = replace(plain, framework=trainer_framework(strategy))
    remedies = []
    for remedy in find_memory_remedies(plain):
        remedies.append(replace(remedy, options={"strategies": str(strategy), **remedy.options}))
    return remedies


def shortest_path_to_fit(spec: RunSpec) -> MemoryRemedy | None:
    """Return the fewest settings that leave room on the run's devices, after the mildest compromise that allows any."""
    remedies = (_add_fewest_settings(spec, changes) for changes in _compromises(spec))
    return next(filter(None, remedies), None)


def can_use_8bit_optimizer(workload: Workload, device: Device) -> bool:
    """Return whether 8-bit AdamW may help. Its two bytes per parameter cannot be sharded."""
    if workload.recipe.optimizer != "adamw" or workload.recipe.lora or not workload.recipe.model_type:
        return False
    return 2 * workload.gradient_bytes + 2 * workload.num_parameters < device.memory


def _compromises(spec: RunSpec) -> Iterator[list[Change]]:
    """Yield changes that cost much time or alter what is learned, the mildest first."""
    yield []
    recipe = spec.workload.recipe
    device = spec.cluster.nodes[0].device
    if not (recipe.seq_len and recipe.model_type):
        return
    if can_use_8bit_optimizer(spec.workload, device):
        yield [{"optimizer": "adamw8bit"}]
    if not recipe.lora and spec.framework_profile.name in TRAINER_FRAMEWORKS:
        offload = {**use_strategy(spec, ZeRO3(cpu_offload=True)), "framework": DEEPSPEED}
        if "loss" in spec.framework_profile.fused and can_fuse_loss(spec.workload, DEEPSPEED):
            offload["fused_loss"] = True  # it is part of the framework, which this replaces
        yield [offload]
    # Another workload may have to be traced, so first see whether its weights alone would fit.
    bits_per_parameter = 8 * spec.ranks * device.memory / spec.workload.num_parameters
    if not recipe.lora and bits_per_parameter > 16:
        yield [{"lora": True}]
    if bits_per_parameter > 4:
        qlora: list[Change] = [] if recipe.tuning == "qlora" else [{"qlora": True}]
        yield qlora
        for halvings in range(1, (recipe.seq_len // _MIN_SUGGESTED_SEQ_LEN).bit_length()):
            yield [*qlora, {"seq_len": recipe.seq_len >> halvings, "batch": spec.batch}]


def use_strategy(spec: RunSpec, strategy: Strategy) -> Change:
    """Return the change to another strategy, with the settings that the present one holds."""
    change: dict[str, Any] = {"strategies": strategy}
    if not spec.framework_profile.is_eager and spec.framework != trainer_framework(strategy):
        change["framework"] = spec.assumed_framework
    if micro_batch_size(spec) < local_batch(spec):
        change |= {"micro_batch": micro_batch_size(spec), "batch": spec.batch}
    if spec.strategy.activation_checkpoint != "none":
        change["gradient_checkpointing"] = True
    return change


def _settings_to_try(spec: RunSpec) -> Iterator[Change]:
    """Yield the changes that save memory and leave the gradient as it is."""
    recipe = spec.workload.recipe
    framework = spec.framework_profile.name
    can_shard = recipe.optimizer != "adamw8bit" and (recipe.trainer_can_shard or framework != "transformers")
    if spec.ranks > 1 and spec.strategy.effect == "exact" and can_shard:
        yield use_strategy(spec, _leanest_sharding(spec))
    if micro_batch_size(spec) > 1 and not recipe.is_contrastive:
        yield {"micro_batch": math.ceil(local_batch(spec) / _MAX_SUGGESTED_MICROBATCHES), "batch": spec.batch}
    if recipe.trainer_can_checkpoint or framework not in TRAINER_FRAMEWORKS:
        yield {"gradient_checkpointing": True}
    if can_fuse_loss(spec.workload, spec.assumed_framework):
        yield {"fused_loss": True}


def _leanest_sharding(spec: RunSpec) -> Strategy:
    profile = spec.framework_profile
    if profile.zero_engine:
        return ZeRO3()
    if profile.flat_buffers:  # such frameworks shard only the optimizer
        return ZeRO1()
    return FSDP()


def _add_fewest_settings(spec: RunSpec, required: Sequence[Change]) -> MemoryRemedy | None:
    start = _predict_changed(spec, required)
    if start is None:
        return None
    settings = list(_settings_to_try(start.spec))
    for count in range(len(settings) + 1):
        fitting = []
        for chosen in combinations(settings, count):
            changes = [*required, *chosen]
            while (prediction := _predict_changed(spec, changes)) and _has_room(prediction):
                fitting.append((prediction.step_time, changes))
                larger = [_with_larger_micro_batch(change, local_batch(start.spec)) for change in changes]
                if larger == changes:
                    break
                changes = larger
        if fitting:
            return predict_path(spec, min(reversed(fitting), key=itemgetter(0))[1])
    return None


def _with_larger_micro_batch(change: Change, samples: int) -> Change:
    if next(iter(change)) != "micro_batch":
        return change
    larger = [size for size in divisors(samples) if size > change["micro_batch"]]
    return {**change, "micro_batch": min(larger, default=samples)}


def _has_room(prediction: Prediction) -> bool:
    is_rented = find_device_preset(prediction.spec.cluster.name) is not None
    return prediction.verdict == "fits" and fits_host_memory(prediction, is_rented)


def predict_path(spec: RunSpec, changes: Sequence[Change]) -> MemoryRemedy:
    """Predict the run as it is, and after each of `changes` in turn."""
    steps = []
    for count in range(len(changes) + 1):
        if prediction := _predict_changed(spec, changes[:count]):
            label = f"batch {micro_batch_size(spec)} per device"
            if count:
                labels = _TRAINER_LABELS if prediction.spec.framework_profile.name in TRAINER_FRAMEWORKS else _LABELS
                name, value = next(iter(changes[count - 1].items()))
                if name == "strategies":  # its other options would not fit on the line
                    value = _strategy_label(value)
                label = f"{'with' if count == 1 else 'and'} {labels[name].format(value)}"
            peak = prediction.peak_memory
            steps.append(FitStep(label, peak.required, peak.required_high, prediction.verdict, prediction.step_time))
    options = dict(ChainMap(*map(dict, reversed(changes))))
    if "workers" in options and find_device_preset(spec.cluster.name):
        options = {"gpu": f"{options.pop('workers')}x{spec.cluster.name}", **options}
    for name in ("strategies", "framework"):  # they are printed, and written to JSON
        if name in options:
            options[name] = str(options[name])
    return MemoryRemedy(tuple(steps), options)


def _strategy_label(strategy: Strategy) -> str:
    if isinstance(strategy, OffloadOptions) and strategy.cpu_offload:
        return f"{strategy.name} and CPU offload"
    return strategy.name


def _predict_changed(spec: RunSpec, changes: Sequence[Change]) -> Prediction | None:
    """Predict the run with all `changes`, or return None if that is invalid or needs a simulation."""
    options = ChainMap(*map(dict, reversed(changes)))
    tuning = next((name for name in ("qlora", "lora") if name in options), None)
    traced = {"tuning": tuning, "seq_len": options.get("seq_len"), "optimizer": options.get("optimizer")}
    try:
        spec = replace(spec, batch=options.get("batch", spec.batch), framework=options.get("framework", spec.framework))
        if "workers" in options:
            spec = replace(spec, ranks=options["workers"], cluster=with_unlimited_nodes(spec.cluster))
        if "strategies" in options:
            spec = replace(spec, strategy=options["strategies"])
        if any(traced.values()):
            spec = replace(spec, workload=with_workload_options(spec.workload, spec.cluster, **traced))
        if tuning and spec.framework is None:  # it has become a fine-tune
            spec = replace(spec, framework=trainer_framework(spec.strategy))
        spec = with_settings(spec, *map(options.get, ("micro_batch", "gradient_checkpointing", "fused_loss")))
        return predict(spec) if CostModel.of(spec.strategy).is_analytical else None
    except (ConfigurationError, ModuleNotFoundError):  # a new trace needs PyTorch
        return None


def accumulate_until_fit(spec: RunSpec) -> Prediction | None:
    """Predict the run `spec` with the fewest micro-batches that leave memory headroom, or return None if none do."""
    try:
        _, num_shards = spec.strategy.data_shard(0, spec.ranks)
        local_batch = spec.batch // num_shards
        limit = min(local_batch, _MAX_SUGGESTED_MICROBATCHES)
        prediction = predict(spec)
        while prediction.verdict != "fits":
            count = spec.strategy.num_microbatches or 1
            if count >= limit or "num_microbatches" not in option_types(type(spec.strategy)):
                return None
            needed = max(count + 1, count * required_accumulation_factor(prediction))
            # Micro-batches of equal size are preferred, so continue to the next divisor of the local batch.
            while count < limit and (count < needed or local_batch % count != 0):
                count += 1
            spec = replace(spec, strategy=replace_options(spec.strategy, num_microbatches=count))
            if not CostModel.of(spec.strategy).is_analytical:
                return None
            prediction = predict(spec)
    except ConfigurationError:
        return None
    return prediction
