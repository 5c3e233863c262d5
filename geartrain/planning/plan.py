"""Implements `geartrain.plan`, which searches for the best training configuration and the GPUs to rent for it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from rich.console import Console

from geartrain.auto.layout_search.mesh_search import MeshSearch
from geartrain.auto.layout_search.predictor import ProgressFn
from geartrain.common.aliases import accepts_ranks
from geartrain.common.errors import ConfigurationError, InsufficientMemoryError
from geartrain.common.garbage_collection import collect_garbage_less_often
from geartrain.common.options import Option
from geartrain.common.units import format_memory
from geartrain.core.framework import EAGER
from geartrain.planning.emit.registry import render_config_files
from geartrain.planning.export import ModelAndClusterNames
from geartrain.planning.gpu_counts import GpuCounts, compare_gpu_counts, list_gpu_counts, plan_fewest_gpus
from geartrain.planning.limits import Limits, choose_job, explain_rejected_hardware
from geartrain.planning.node_selection import plan_on_cluster
from geartrain.planning.out_of_memory import plain_run, with_ways_to_fit
from geartrain.planning.plan_job import PlanJob, build_cluster
from geartrain.planning.predict.memory_remedy import (
    Change,
    predict_path,
    shortest_path_to_fit,
    use_strategy,
)
from geartrain.planning.predictor import Predictor
from geartrain.planning.rental_cost import JobEstimate
from geartrain.planning.result import PlanResult
from geartrain.planning.search import plan as find_plan
from geartrain.planning.settings import (
    TRAINER_FRAMEWORKS,
    TRANSFORMERS,
    micro_batch_size,
)
from geartrain.planning.types import Plan, PlanRequest
from geartrain.simulator.cluster import Cluster, typical_cluster
from geartrain.simulator.cluster.gpu_prices import list_priced_gpus, resolve_prices
from geartrain.simulator.prediction.bottleneck_types import MemoryRemedy
from geartrain.simulator.progress_display import ProgressOption, ProgressUpdate
from geartrain.simulator.runs import arguments
from geartrain.trainer.run.arguments import format_task
from geartrain.trainer.run.config import takes_fields_of

_DEFAULT_CLUSTER = "ethernet-10g"
_DEFAULT_CLUSTER_WORKERS = 8
_MIN_SPEEDUP_OF_OWN_TRAINER = 1.5  # over the Hugging Face Trainer, for which most users already have a script
_GC_THRESHOLD = 2_000_000  # the search makes no cycles, and scanning its cached step graphs would take a fifth of it


@accepts_ranks
@takes_fields_of(PlanJob)
def plan(given: PlanJob) -> PlanResult:
    """Find the fastest way to train a model, what it costs, and the cheapest of several GPU types and counts.

    It takes the fields of `geartrain.JobConfig`, and chooses those that are not given.

    Args:
        gpu: "all" means those with a list price, which is the default for a language model, and for any workload with
            a length. It plans PCIe servers only singly, unless `workers` is given.
        cluster: On your own machines, the search includes parameter servers and other strategies, and each
            kind of machine alone.
        workers: By default the cheapest count. With `cluster`, upper limits; by default all its devices, rounded down
            to a multiple of 8, or 8 if it has no fixed size.
        batch: By default a customary number of tokens for a language model, 32 per worker for a task, and otherwise
            chosen by memory and throughput. A short job gets a smaller one, to make about 500 steps.
        tokens: Size of the dataset in tokens, such as 2e9 or "100B".
        examples: Its size in images, clips or sequences, such as "1.28M". Each text example counts as a full sequence.
        data: A text, JSONL or Parquet file, or a pattern. It is tokenized and packed as by the task `causal-lm`, and
            sets the workload's `seq_len` unless that is given. Without a tokenizer, the tokens are estimated.
        epochs: Passes over the dataset; by default 1. For a task, this alone gives the length of the job.
        max_time: Choose the cheapest plan whose whole time range is within this, in seconds or like "1h30m".
        budget: USD that the whole cost range must stay within. Without `max_time`, the fastest such plan is chosen.
        price: USD per GPU-hour, a dict of them by GPU type, or the dated list prices of "cloud" or "marketplace"
            providers. Default: "cloud", unless only marketplaces offer some of the GPUs.
        emit: Plan for "geartrain", "torchtitan", "deepspeed", "accelerate" or "megatron", and generate its config
            files. The result has them as `config_files`, and its `save` writes them. A fine-tune has them anyway.
        min_efficiency: Lowest acceptable per-worker throughput relative to a single worker, from 0 to 1. Fewer workers
            are used if needed.
        progress: See `geartrain.compare`.

    Raises:
        InsufficientMemoryError: If no configuration fits in device memory.
        ConfigurationError: If every plan exceeds `max_time` or `budget`. If the closest only may, it is returned, and
            the result's `verdicts` say so.

    Example:
        >>> result = plan("qwen3-8b", lora=True, seq_len=2048, gpu="1xh100", tokens="100M")
        >>> result.job.hardware, "train.py" in result.config_files
        ('1 x h100-sxm5', True)
    """
    return find_best_plan(given)


def find_best_plan(given: PlanJob) -> PlanResult:
    """Return what `plan` does for the arguments in `given`."""
    with collect_garbage_less_often(_GC_THRESHOLD), status_reporter(given.progress) as report_status:
        single_pcie_servers = given.gpu in (None, "all")
        with given.explaining_errors():
            limits = given.limits
            length = given.length
            hardware = _resolve_hardware(given)
            prices = resolve_prices(given.price, {_device_name(build_cluster(item, 1)) for item, _ in hardware})
            plans, infeasible = _plan_on_all_hardware(given, hardware, report_status, single_pcie_servers)
        jobs = []
        rentals = []
        for found in plans:
            job = JobEstimate(found, length, prices)
            # A card without a price is most likely the user's only one.
            is_own_card = job.cost is None and found.best.ranks == 1 and limits == Limits()
            if (found.request.gpu, None) in hardware and not is_own_card:
                rentals.append(_gpu_counts(given, job, single_pcie_servers))
            else:
                jobs.append(job)
        if rentals:
            jobs += compare_gpu_counts(rentals, limits, report_status)
        job = choose_job(jobs, limits)
        if job.plan.with_alternatives:  # of the GPU types and counts, only the chosen one lists them
            index = jobs.index(job)
            job = replace(job, plan=job.plan.with_alternatives())
            jobs[index] = job
        names = _input_names(job.plan.request, given)
        return PlanResult(
            job=job,
            compared=tuple(jobs),
            infeasible=infeasible,
            limits=limits,
            skipped=explain_rejected_hardware(jobs, job, limits),
            path=_path_to_plan(job.plan, given) if len(jobs) == 1 else None,
            variants=dict(_plan_variants(job, given, report_status)),
            safe_fit=_path_to_safe_fit(job),
            config_files=render_config_files(given.emit, job, names),
            plan_other_counts=partial(_plan_other_counts, rentals, jobs),
            names=names,
        )


def _resolve_hardware(given: PlanJob) -> Sequence[tuple[str | Cluster, int | None]]:
    """Return the GPU presets, or the one cluster, to plan for. Each has a count, or None to choose one."""
    gpu = given.gpu
    if gpu is None and given.cluster is None and given.planned_workload is not None:
        is_rental = given.length is not None or arguments.resolve_workload(given.planned_workload).recipe.seq_len > 0
        gpu = "all" if is_rental else None
    if gpu is not None:
        names = list_priced_gpus(given.price) if gpu == "all" else gpu
        return arguments.resolve_gpus(names, given.cluster, given.workers)
    cluster = arguments.resolve_cluster(_DEFAULT_CLUSTER if given.cluster is None else given.cluster)
    workers = _default_worker_limit(cluster) if given.workers is None else given.workers
    return [(cluster, count) for count in arguments.resolve_worker_counts(workers)]


def _device_name(cluster: Cluster) -> str:
    return cluster.nodes[0].device.name


def _plan_on_all_hardware(
    given: PlanJob,
    hardware: Sequence[tuple[str | Cluster, int | None]],
    progress: ProgressFn,
    single_pcie_servers: bool,
) -> tuple[list[Plan], dict[str, str]]:
    """Return a plan for each type and number of devices, and the reasons why some have none. Raise if all fail.

    With `single_pcie_servers`, the search for a GPU count stops at one server if that has no fast GPU interconnect.
    Their list prices are those of separate machines, which do not come with a network to train across.
    """
    plans = list[Plan]()
    errors = dict[str, ConfigurationError]()
    for item, count in hardware:
        compares_rentals = isinstance(item, str) and (len(hardware) > 1 or count is None)
        request_for = partial(given.build_request, item, uniform_only=compares_rentals)
        try:
            if count and isinstance(item, Cluster):
                search = partial(_plan_with_best_trainer, given, progress=progress)
                plans.append(plan_on_cluster(given, request_for(count), search))
            elif count:
                plans.append(find_plan(request_for(count), progress))
            else:
                limit = _gpus_per_pcie_server(str(item)) if single_pcie_servers else None
                usable = list_gpu_counts(request_for(1), given.batch, limit)
                fewest = plan_fewest_gpus(
                    request_for, usable, given.length, given.limits.max_time, progress, one_server=limit is not None
                )
                plans.append(fewest)
        except ConfigurationError as error:
            name = item if isinstance(item, str) else item.name
            errors[f"{count} x {name}" if count else name] = error
    if not plans:
        failures = zip(errors.values(), hardware, strict=True)
        closest, (item, count) = min(failures, key=lambda failure: getattr(failure[0], "missing_bytes", 0))
        if isinstance(closest, InsufficientMemoryError):
            raise with_ways_to_fit(closest, given.build_request(item, count or 1, uniform_only=True))
        raise closest
    return plans, {name: _summarize_error(error) for name, error in errors.items()}


def _plan_with_best_trainer(given: PlanJob, request: PlanRequest, progress: ProgressFn) -> Plan:
    """Plan `request`. If the Hugging Face Trainer is only the default and does badly, also try geartrain's trainer.

    The Trainer has no pipelines. So on a slow network, it must send or offload a large model's weights in every step.
    """
    if not _may_change_trainer(given, request):
        return find_plan(request, progress)
    try:
        found = find_plan(request, progress)
    except ConfigurationError:
        pipeline = _plan_pipeline(request, progress)
        if pipeline is None:
            raise
        return pipeline
    step = found.best.analytical
    offloads = any(step.peak_memory.host.values())
    if not offloads and step.step_time < _MIN_SPEEDUP_OF_OWN_TRAINER * step.compute:
        return found
    pipeline = _plan_pipeline(request, progress)
    if pipeline is None or _MIN_SPEEDUP_OF_OWN_TRAINER * pipeline.best.ranking_score > found.best.ranking_score:
        return found
    return pipeline


def _may_change_trainer(given: PlanJob, request: PlanRequest) -> bool:
    if given.framework or given.emit or given.fused_loss or request.framework != TRANSFORMERS:
        return False
    if request.cluster.server_link is not None:
        return False
    has_several_nodes = request.ranks > request.cluster.nodes[0].devices_per_node
    return has_several_nodes and request.layout_space.microbatches and request.workload.recipe.tuning != "qlora"


def _plan_pipeline(request: PlanRequest, progress: ProgressFn) -> Plan | None:
    """Return the fastest pipeline for geartrain's trainer, or None if there is none."""
    space = replace(
        request.layout_space,
        axes=("pp",),
        schedules=("1f1b",),
        supports=lambda layout: layout.pp > 1 and not layout.cpu_offload,
    )
    request = replace(request, framework=EAGER, layout_space=space, may_fuse_loss=False, may_use_8bit_optimizer=False)
    found = MeshSearch(Predictor(request, progress), request.ranks, request.batch or request.ranks).run()
    if not found or found[0].analytical.efficiency < request.min_efficiency:
        return None
    note = "the Hugging Face Trainer has no pipelines, so this plan is for `geartrain train` under torchrun"
    return Plan(request=request, best=found[0], notes=(note,))


def _gpu_counts(given: PlanJob, first: JobEstimate, single_pcie_servers: bool) -> GpuCounts:
    gpu = first.plan.request.gpu
    assert gpu is not None
    limit = _gpus_per_pcie_server(gpu) if single_pcie_servers else None
    counts = list_gpu_counts(first.plan.request, given.batch, limit)
    return GpuCounts(first, partial(given.build_request, gpu, uniform_only=True), counts)


def _plan_other_counts(rentals: Sequence[GpuCounts], compared: Sequence[JobEstimate]) -> list[JobEstimate]:
    """Return the job on all counts of rented GPUs that `compared` lacks, for the page."""
    jobs = []
    with collect_garbage_less_often(_GC_THRESHOLD):
        for counts in rentals:
            jobs += [counts.first, *counts.others(lambda count: True, lambda message: None)]
    known = {job.hardware for job in compared}
    return [job for job in jobs if job.hardware not in known]


def _gpus_per_pcie_server(gpu: str) -> int | None:
    """Return the number of GPUs in the usual server for `gpu`, or None if they are not joined by PCIe."""
    cluster = typical_cluster(gpu, 1)
    link = cluster.topology.intra_node
    return cluster.nodes[0].devices_per_node if link and link.transport and link.transport.name == "PCIe" else None


def _default_worker_limit(cluster: Cluster) -> int:
    """Return how many of a cluster's devices to plan for. A multiple of 8 allows for many device meshes."""
    if cluster.num_nodes is None:
        return _DEFAULT_CLUSTER_WORKERS
    devices = sum(group.devices_per_node * len(nodes) for group, nodes in cluster.node_group_ranges())
    return devices if devices < _DEFAULT_CLUSTER_WORKERS else devices - devices % _DEFAULT_CLUSTER_WORKERS


def _summarize_error(error: ConfigurationError) -> str:
    if isinstance(error, InsufficientMemoryError):
        return f"does not fit, by {format_memory(error.missing_bytes)} per device"
    return " ".join(str(error).split())


def _plan_variants(job: JobEstimate, given: PlanJob, progress: ProgressFn) -> Iterator[tuple[str, JobEstimate]]:
    """Plan a job that recomputes again, with each setting that frees memory instead. Yield it with the new job."""
    request = replace(job.plan.request, num_alternatives=0)
    if not job.plan.best.activation_checkpoint:
        return
    if request.selection is not None:
        request = replace(request, ranks=job.plan.best.ranks)
    if request.may_fuse_loss:
        plan = find_plan(request.with_fused_loss(), progress)
        yield f"{Option('fused_loss', True)} (use_liger_kernel=True)", replace(job, plan=plan)
    if (given.micro_batch or 1) > 1:
        asked = given.build_request(request.gpu or request.cluster, job.plan.best.ranks, uniform_only=True)
        asked = replace(asked, selection=request.selection)
        plan = find_plan(replace(asked, layout_space=replace(asked.layout_space, microbatch_size=None)), progress)
        if plan.best.layout:
            yield str(Option("micro_batch", plan.best.layout.microbatch_size)), replace(job, plan=plan)


def _path_to_safe_fit(job: JobEstimate) -> MemoryRemedy | None:
    """Return the mildest changes with which a job that may not fit does so safely, if there are any."""
    if not job.is_memory_tight:
        return None
    return shortest_path_to_fit(plain_run(job.plan.request, job.plan.best.batch))


def _path_to_plan(plan: Plan, given: PlanJob) -> MemoryRemedy | None:
    """Return what each setting of a plan for the Trainer saves, or None if the job fits without any."""
    request = plan.request
    layout = plan.best.layout
    if layout is None or request.framework_profile.name not in TRAINER_FRAMEWORKS:
        return None
    asked = given.build_request(request.gpu or request.cluster, layout.ranks, uniform_only=True)
    start = plain_run(asked, layout.batch)
    changes: list[Change] = []
    if layout.dp_shard > 1 or layout.cpu_offload:
        sharded = replace(layout, num_microbatches=1, activation_checkpoint="none").to_preset_strategy()
        changes.append(use_strategy(start, sharded))
    if layout.activation_checkpoint != asked.layout_space.checkpoints[0]:
        changes.append({"gradient_checkpointing": True})
    if request.framework != asked.framework:
        changes.append({"fused_loss": True})
    if request.workload.recipe.optimizer != asked.workload.recipe.optimizer:
        changes.append({"optimizer": "adamw8bit"})
    if not changes:
        return None
    if layout.microbatch_size > micro_batch_size(start):
        changes.append({"micro_batch": layout.microbatch_size})
    path = predict_path(start, changes)
    return None if path.steps[0].verdict == "fits" else path


def _input_names(request: PlanRequest, given: PlanJob) -> ModelAndClusterNames:
    """Return the model and the cluster as the user has named them."""
    task_name = given.task if isinstance(given.task, str) else format_task(given.task)
    return ModelAndClusterNames(
        kind="workload" if given.task is None else "task",
        model_name=task_name or request.workload.name,
        cluster=str(given.cluster) if isinstance(given.cluster, str | Path) else request.cluster.name,
        batch_split="speed" if request.cluster.batch_split == "speed" else None,
        data=os.path.abspath(given.data) if given.data else None,
    )


@contextmanager
def status_reporter(progress: ProgressOption) -> Iterator[ProgressFn]:
    """Yield a function that sends status messages to the user's callback or to a terminal status line."""
    if callable(progress):
        yield lambda message: progress(ProgressUpdate(0, 0, message))
        return
    console = Console(stderr=True, highlight=False)
    if progress is False or not console.is_terminal:
        yield lambda message: None
        return
    with console.status("") as status:
        yield status.update
