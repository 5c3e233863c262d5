"""Implements `geartrain.predict`, which estimates step time without training."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Protocol, runtime_checkable

from geartrain.common.errors import ConfigurationError, GeartrainError
from geartrain.common.options import Option
from geartrain.common.resource_limits import check_int_range
from geartrain.core.strategy_parser import replace_options, split_strategy_list
from geartrain.simulator.cluster import typical_cluster
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.what_if import with_node_bandwidth
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.prediction.prediction_list import Predictions, predict_all
from geartrain.simulator.prediction.rescaling import rescale_to_measurement
from geartrain.simulator.prediction.run_spec import ChoosesRun, RunSpec
from geartrain.simulator.prediction.settings import is_fine_tune, trainer_framework, with_settings
from geartrain.simulator.progress_display import make_progress
from geartrain.simulator.runs import arguments
from geartrain.simulator.runs.predict_options import PredictOptions
from geartrain.simulator.runs.run import expand_run_grid, to_run_specs
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.model_parallel.framework_config import ParsedFrameworkConfig, read_framework_config
from geartrain.strategies.registry import FRAMEWORK_CONFIG_SUFFIXES
from geartrain.trainer.run.arguments import require_int
from geartrain.trainer.run.config import takes_fields_of

_DEFAULT_WORKER_COUNTS = (1, 2, 4, 8)
_DEFAULT_NETWORK = "ethernet-10g"
"""The cluster whose bandwidth is varied by default, since the local machine has no links between nodes."""

_MAX_SHORT_SEQ_LEN = 1024
_DEFAULT_TOKENS_PER_WORKER = 8192


@runtime_checkable
class BatchSizeSearch(Protocol):
    """A layout search whose method includes choosing the batch size. `predict` lets it, unless one is given."""

    def search_batch_size(self, workload: Workload, placement: Placement, compute_model: ComputeModel) -> int:
        """Return the global batch size with the highest throughput."""


@takes_fields_of(PredictOptions)
def predict(job: PredictOptions) -> Predictions:
    """Predict and explain a step for each cluster, bandwidth, worker count and strategy, without training.

    Args:
        workload: The model: a name on the Hugging Face Hub, a folder, a preset, or another form of `geartrain.Run`.
        task: A model with data, instead of `workload`.
        lora, qlora: Train adapters on frozen weights of 16 or 4 bits.
        lora_rank: The rank of the adapters. Default: 16.
        seq_len: Tokens per sequence. Default: the model's.
        image_size: Height and width in pixels, for a model of timm or Hugging Face. Default: the model's.
        dtype: Such as "bf16_mixed", the default of transformers, or "bf16" without fp32 master weights.
        optimizer: "adamw", "adamw8bit", "sgd" or "momentum". The Trainer's names for AdamW work too.
        micro_batch: Samples per device and forward pass, the Trainer's `per_device_train_batch_size`.
        gradient_checkpointing: Recompute the activations of each block in backward.
        fused_loss: Never hold all logits, as with the Trainer's `use_liger_kernel`.
        framework: Such as "deepspeed" or "torchtitan:compile=true". Default: "transformers" for a fine-tune, which is
            a job with adapters or a Hugging Face model, if the Trainer can run the strategies. Otherwise "eager", as
            geartrain trains. `auto` assumes the Trainer only if nothing else fits.
        gpu: GPUs in typical servers, such as "8xh100", or several choices, such as "1x4090,a100".
        cluster: Your own machines, instead of `gpu`.
        workers: Numbers of GPUs, for types that have no count, or for the cluster. Default: 1, 2, 4 and 8.
        bandwidth: Bandwidths between nodes to use instead of the cluster's, such as "1Gbit/s,10Gbit/s". The NICs of a
            node share it. Without `gpu` or `cluster`, the nodes are those of ethernet-10g.
        batch: Global batch size.
        compute: See `geartrain.Run`.
        strategies: One or several; see `geartrain.Run`. The path of a DeepSpeed or Accelerate config also sets the
            default worker count and batch size. "auto" finds the fastest layout that fits, also with tensor
            parallelism or offloading; see `choice` of its prediction.
        batch_split: See `geartrain.Run`.
        batch_per_worker: Local batch size, as an alternative to `batch`. Default: `micro_batch`, 32, or about 8,192
            tokens if a workload's sequences are longer than 1,024. For a workload, `osdp` searches its fastest, and
            `auto` takes 16 times as many samples if it offloads, and that is clearly faster.
        measured_step_time: Your measurement of the first run, in seconds or like "850 ms". All times are scaled to
            match it. Pass a result's `spec.framework` as `framework` to reuse the scale.
        steps: The length of the run, which `auto` needs for its cost in quality.
        simulate: Simulate a few steps on meta tensors instead of using the analytical models.
        progress: See `geartrain.compare`. Default: none.

    Returns:
        A sequence of predictions. Its `failed` attribute lists the infeasible runs with the reasons, and `plot()`
        draws the throughput against the bandwidths or the workers.

    Example:
        >>> two, four = predict(workload="resnet50", cluster="ethernet-10g", workers=[2, 4])
        >>> two.verdict, four.efficiency < two.efficiency
        ('fits', True)
    """
    with job.explaining_errors():
        specs = build_prediction_specs(job)
    with make_progress(job.progress or False, len(specs)) as reporter:
        return predict_all(specs, simulated=job.simulate, progress=reporter)


def build_prediction_specs(job: PredictOptions) -> Sequence[RunSpec]:
    """Return the runs that the arguments of `predict` describe."""
    specs = _expand_grid(job)
    has_auto = any(isinstance(spec.strategy, ChoosesRun) for spec in specs)
    for name in ("micro_batch", "gradient_checkpointing"):
        if has_auto and getattr(job, name) is not None:
            raise ConfigurationError("auto chooses {} itself; leave it out, or name a strategy", Option(name))
    if job.steps is not None:
        steps = require_int("steps", job.steps)
        check_int_range(Option("steps"), steps, minimum=1)
        if not has_auto:
            raise ConfigurationError(
                "{} changes a prediction only with {}", Option("steps"), Option("strategies", "auto")
            )
        specs = [replace(spec, steps=steps) for spec in specs]
    # Strategies are compared under the Trainer only if it can run all of them.
    if job.framework is None and is_fine_tune(specs[0].workload) and not job.simulate:
        for_trainer = [replace(spec, framework=trainer_framework(spec.strategy)) for spec in specs]
        if all(spec.framework for spec in for_trainer):
            specs = for_trainer
    specs = [with_settings(spec, job.micro_batch, job.gradient_checkpointing, job.fused_loss) for spec in specs]
    return rescale_to_measurement(specs, job.measured_step_time)


def _expand_grid(job: PredictOptions) -> list[RunSpec]:
    names = ("batch", "batch_per_worker", "compute", "batch_split")
    options = {name: getattr(job, name) for name in names}
    options["workload"] = job.parsed_workload
    options["task"] = job.parsed_task
    options["framework"] = job.parsed_framework
    strategies = job.strategies
    if isinstance(strategies, Iterable) and not isinstance(strategies, str):
        strategies = list(strategies)
    configs = _read_framework_configs(strategies)
    default_counts = [config.ranks for config in configs if config.ranks] or _DEFAULT_WORKER_COUNTS
    if options["batch"] is None and options["batch_per_worker"] is None:
        batches = {(config.batch, config.batch_per_worker) for config in configs} - {(None, None)}
        if len(batches) > 1:
            raise ConfigurationError(
                "the config files have different batch sizes; give {}, or one file at a time", Option("batch")
            )
        options["batch"], options["batch_per_worker"] = next(iter(batches), (None, job.micro_batch))
    if job.gpu is None:
        default_cluster = _DEFAULT_NETWORK if job.parsed_bandwidths else LOCAL_CLUSTER_NAME
        cluster = arguments.resolve_clusters(default_cluster if job.cluster is None else job.cluster)
        if not any(config.ranks for config in configs):
            default_counts = arguments.fit_worker_counts(default_counts, cluster)
        workers = default_counts if job.workers is None else job.workers
        runs = expand_run_grid(cluster=cluster, strategies=strategies, workers=workers, **options)
    else:
        runs = []
        node_size = next((config.gpus_per_node for config in configs if config.gpus_per_node), None)
        for name, given in arguments.resolve_gpus(job.gpu, job.cluster, job.workers):
            for count in [given] if given else dict.fromkeys(default_counts):
                servers = typical_cluster(name, count, gpus_per_node=node_size)
                runs += expand_run_grid(cluster=servers, strategies=strategies, workers=count, **options)
    specs = _at_each_bandwidth(to_run_specs(runs), job.parsed_bandwidths)
    _warn_if_node_sizes_differ(configs, specs)
    has_default_batch = all(options[key] is None for key in ("task", "batch", "batch_per_worker"))
    if not has_default_batch:
        return specs
    specs = [replace(spec, has_default_batch=True) for spec in specs]
    return _search_batch_sizes(_shrink_batch_for_long_sequences(specs))


def _at_each_bandwidth(specs: list[RunSpec], bandwidths: Sequence[float]) -> list[RunSpec]:
    if not bandwidths:
        return specs
    changed = []
    for bandwidth, spec in product(bandwidths, specs):
        changed.append(replace(spec, cluster=with_node_bandwidth(spec.cluster, bandwidth), bandwidth=bandwidth))
    return changed


def _warn_if_node_sizes_differ(configs: list[ParsedFrameworkConfig], specs: list[RunSpec]) -> None:
    configured = {config.gpus_per_node for config in configs if config.gpus_per_node}
    for expected, actual in product(configured, {spec.cluster.nodes[0].devices_per_node for spec in specs}):
        if expected != actual:
            warnings.warn(f"the config has {expected} GPUs per machine; using the cluster's {actual}", stacklevel=2)


def _shrink_batch_for_long_sequences(specs: list[RunSpec]) -> list[RunSpec]:
    """Replace the default batch of 32 sequences per worker, which no GPU holds if they are long."""
    seq_len = max((spec.workload.recipe.seq_len for spec in specs), default=0)
    if seq_len <= _MAX_SHORT_SEQ_LEN:
        return specs
    num_microbatches = max(spec.strategy.num_microbatches or 1 for spec in specs)
    local_batch = max(num_microbatches, _DEFAULT_TOKENS_PER_WORKER // seq_len)
    return [replace(spec, batch=local_batch * spec.ranks) for spec in specs]


def _search_batch_sizes(specs: list[RunSpec]) -> list[RunSpec]:
    """Replace the default batch by the fastest in each run whose method includes choosing it."""
    searched = []
    names = []
    for spec in specs:
        if isinstance(spec.strategy, BatchSizeSearch):
            names.append(spec.strategy.name)
            strategy = replace_options(spec.strategy, framework=spec.assumed_framework)
            assert isinstance(strategy, BatchSizeSearch), "only an option has changed"
            # `predict_all` reports a run that is invalid at any batch size, beside the results of the others.
            with suppress(GeartrainError):
                batch = strategy.search_batch_size(spec.workload, spec.placement(), spec.framework_compute_model)
                spec = replace(spec, batch=batch)
        searched.append(spec)
    if len(names) < len(specs):
        for name in dict.fromkeys(names):
            message = f"{name} chose its own batch size; to compare at equal ones, give {Option('batch')}"
            warnings.warn(message, stacklevel=2)
    return searched


def _read_framework_configs(strategies: object) -> list[ParsedFrameworkConfig]:
    """Read the DeepSpeed and Accelerate config files in a list, or comma-separated string, of strategies."""
    items = split_strategy_list(strategies) if isinstance(strategies, str) else strategies
    if not isinstance(items, list):
        return []
    names = [item.strip().partition(":")[0] for item in items if isinstance(item, str)]
    return [read_framework_config(Path(name)) for name in names if name.endswith(FRAMEWORK_CONFIG_SUFFIXES)]
