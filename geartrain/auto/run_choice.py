"""Lets `auto` choose for a run before its ranks start, so that all else sees an ordinary strategy."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import torch

from geartrain.auto.choice import RESUMED, Choice, choose, choose_by_memory, keep_choice, single_as_ddp
from geartrain.auto.elastic_run import choose_for_elastic_run
from geartrain.auto.hardware import (
    Hardware,
    device_memory,
    measure_hardware,
    untraced_workload,
    with_step_times,
)
from geartrain.auto.job import AutoJob
from geartrain.auto.pool_pipeline import choose_pipeline, replica_bytes
from geartrain.auto.strategy import Auto
from geartrain.common.errors import InsufficientMemoryError
from geartrain.core.context import Context
from geartrain.core.membership import Members
from geartrain.core.results.run_result import RunResult
from geartrain.core.strategy import check_batch_size
from geartrain.core.sync.exchange_timer import GivesHint, StepSplit
from geartrain.core.task.definition import Task
from geartrain.core.task.dry_run import is_builtin
from geartrain.core.task.large_model import min_replica_bytes
from geartrain.core.task.meta_model import build_meta_model
from geartrain.runtime.launch.launch import current_launch
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.compute.models import ComputeModel, Roofline, step_times
from geartrain.simulator.costs.cache import CostCache
from geartrain.simulator.costs.terms import set_node_speeds
from geartrain.simulator.runs.backend import ChoiceRequest
from geartrain.simulator.runs.run import with_cluster
from geartrain.simulator.runs.stage_memory import measure_available_memory
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.trainer.loop.step_time import estimate_step_time, measure_step_times
from geartrain.trainer.run.backend import Resolution
from geartrain.trainer.run.device import select_device
from geartrain.trainer.run.extensions import preflight_check
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.run import BaseRun, unchecked_copy

_MIN_STEPS_TO_MEASURE = 10

_MIN_SECONDS_TO_MEASURE = 30.0
"""On one machine, whose links are fast, a shorter run would lose more than a tenth of its time to the measuring."""

_MAX_TRACE_ERROR = 20.0
"""A step that takes this many times as long as its trace has other work than its operators, not just a slow device."""

_DTYPES = {"fp16": torch.float16, "bf16": torch.bfloat16}

_FLOP_PER_PARAMETER = 6
"""For one sample, in a model that can be neither traced nor timed."""


def choose_for_run(request: ChoiceRequest) -> Resolution:
    """Return the strategy and the batch split that `auto` chooses. Under a launcher, all processes call this."""
    auto = request.run.strategy
    assert isinstance(auto, Auto), "this chooser is registered only for auto"
    if request.elastic is not None:
        return choose_for_elastic_run(request.run, request.options, request.task, request.checkpoint, request.elastic)
    choice = _Chooser(auto, request).choose()
    return Resolution(
        strategy=choice.strategy,
        active_ranks=choice.active_ranks or _saved_ranks(request),
        speeds=choice.speeds,
        saves_speeds=choice.speeds is not None,
        choice=choice.lines(),
        forecast=choice.forecast,
    )


def _saved_ranks(request: ChoiceRequest) -> tuple[int, ...] | None:
    """Return the subset of the workers on which the resumed run has trained, if it still has them."""
    ranks = None if request.checkpoint is None else request.checkpoint.active_ranks
    if ranks and max(ranks) < request.run.workers:
        return ranks
    return None


@dataclass(frozen=True)
class _Chooser:
    """Chooses for one run."""

    auto: Auto
    request: ChoiceRequest

    def choose(self) -> Choice:
        """Return the choice: that of the checkpoint, or a new one."""
        start = self.request.checkpoint
        is_resized = start is not None and start.num_workers != self.request.run.workers
        if (start is None or is_resized) and (pipeline := self._split_over_pool()) is not None:
            return pipeline
        if start is None:
            return self._choose_anew()
        strategy = keep_choice(start.run.get("strategy"), exact=self.auto.exact)
        kept = Choice(strategy=strategy, headline=RESUMED, reasons={}, forecast=start.forecast)
        has_peers = self.request.run.workers > 1 and _saved_ranks(self.request) is None
        if has_peers:
            kept = replace(kept, strategy=single_as_ddp(kept.strategy))
        if start.worker_speeds is None:
            return kept
        ranks = _saved_ranks(self.request)
        if ranks is not None and max(self._nodes()[rank] for rank in ranks) < len(start.worker_speeds):
            return replace(kept, speeds=tuple(start.worker_speeds))
        has_same_workers = (start.workers_on_all_disks or start.num_workers) == self.request.run.workers
        if has_same_workers and len(start.worker_speeds) == max(self._nodes()) + 1:
            return replace(kept, speeds=tuple(start.worker_speeds))
        return replace(kept, speeds=self._choose_anew().speeds)

    def _split_over_pool(self) -> Choice | None:
        """Return a pipeline over the machines of a pool, if one of them cannot hold a replica."""
        run = self.request.run
        launch = current_launch(run.engine)
        if not launch.is_on_pool or run.workers == 1 or self.request.task.quantized:
            return None
        device_type = select_device(self.request.options.device, run.workers)
        available = measure_available_memory(launch, device_type, run.workers)
        if replica_bytes(self.request.task) <= min(available):
            return None
        found = self._measure(self._job_on(self._nominal_hardware()), times_step=False, nominal=None)
        by_node = dict(sorted(zip(found.nodes, available, strict=True), reverse=True))  # the least of each node
        found = replace(found, memory=min(available), node_memories=tuple(by_node[node] for node in sorted(by_node)))
        choice = choose_pipeline(self._job_on(found), self.request.workload, available, device_type)
        return choice.with_reason("Measured", found.describe())

    def _choose_anew(self) -> Choice:
        run = self.request.run
        check_batch_size(self.auto, run.workers, run.batch)  # on a pool, that has waited until now
        if run.engine == "simulated" and self.request.workload is not None:
            job = self._job(self.request.workload, self.request.placement, self.request.compute_model, run.batch)
            return self._choose_checked(job)

        launch = current_launch(run.engine)
        nominal = min(launch.all_gather(self._nominal_hardware()), key=lambda hardware: hardware.memory)
        job = self._job_on(nominal)
        plain = CostCache(job.workload).evaluate(DDP(), job.placement, job.batch, job.compute_model)
        reason = self._reason_not_to_measure(plain.seconds)
        if reason is not None:
            return choose_by_memory(job, reason)

        times_step = plain.fits_with_margin and self._weights_fit(nominal)
        found = self._measure(job, times_step=times_step, nominal=None if run.engine == "real" else nominal)
        return self._choose_checked(self._job_on(found)).with_reason("Measured", found.describe())

    def _measure(self, job: AutoJob, *, times_step: bool, nominal: Hardware | None) -> Hardware:
        run = self.request.run
        program = _HardwareMeasurement(
            task=self.request.task,
            samples=math.ceil(run.batch / run.workers),
            times_step=times_step,
            flop_per_sample=job.workload.model_flop if self.request.workload is not None else None,
            dtype=_DTYPES.get(job.workload.dtype, torch.float32),
            nominal=nominal,
        )
        record = self.request.engine.run(program, run.cluster, workers=run.workers, seed=self.request.options.seed)
        if record.interrupted:
            raise KeyboardInterrupt(record.interrupted)
        found: Hardware = current_launch(run.engine).on_rank_zero(lambda: record.results[0])
        return found

    def _choose_checked(self, job: AutoJob) -> Choice:
        """Choose for `job`, but use a paper's method, look-ahead or a split model only after a preflight check."""
        choice = choose(job)
        looks_ahead = choice.strategy.effect == "late"
        if (
            job.task is None
            or is_builtin(job.task)
            or not (choice.strategy.splits_model or choice.method or looks_ahead)
        ):
            return choice
        run = self.request.run
        workers = run.workers if choice.active_ranks is None else len(choice.active_ranks)
        chosen_run = unchecked_copy(run, strategy=choice.strategy, workers=workers)
        launch = current_launch(run.engine)
        findings = launch.on_rank_zero(lambda: preflight_check(chosen_run, self.request.options, is_resumed=False))
        if looks_ahead:
            has_raised = any(finding.has_raised for finding in findings)
            return self._choose_checked(replace(job, allows_look_ahead=False)) if has_raised else choice
        warnings = [finding.message for finding in findings if finding.is_warning]
        if choice.method is not None and any(finding.is_warning or finding.has_raised for finding in findings):
            return self._choose_checked(replace(job, allows_methods=False))
        if not warnings:
            return choice
        try:
            return choose(replace(job, allows_splitting=False))
        except InsufficientMemoryError:
            return replace(choice, reasons={**choice.reasons, "Quality": "; ".join(warnings)})

    def _nodes(self) -> tuple[int, ...]:
        """Return the node of each worker, as its context will."""
        topology = current_launch(self.request.run.engine).topology
        if topology is None:
            return self.request.placement.nodes
        return tuple(topology.machine_by_rank[: self.request.run.workers])

    def _nominal_hardware(self) -> Hardware:
        """Return what is known without measuring: the cluster, or that all devices are like this machine's."""
        nodes = self._nodes()
        if self.request.run.engine != "real":
            return Hardware(nodes=nodes, memory=self.request.placement.device(0).memory, has_gpus=False)
        device = torch.device(select_device(self.request.options.device, self.request.run.workers))
        workers_here = (
            nodes.count(nodes[current_launch().rank % len(nodes)]) if current_launch().is_launched else len(nodes)
        )
        return Hardware(nodes=nodes, memory=device_memory(device, workers_here), has_gpus=device.type == "cuda")

    def _weights_fit(self, hardware: Hardware) -> bool:
        """Return False if the weights of an untraced model, whose prediction omits frozen ones, exceed a device."""
        return self.request.workload is not None or min_replica_bytes(self.request.task) < hardware.memory

    def _reason_not_to_measure(self, step_time: float) -> str | None:
        if self.request.run.workers == 1:
            return "one worker has nothing to exchange"
        if self.request.run.engine != "real":
            return None
        # The estimate means nothing without a trace, and knows neither the loading of data nor a launcher's links.
        # It is trusted only to spare the start of more processes, which a real launch does not need.
        launch = current_launch()
        if self.request.workload is None or launch.is_launched:
            step_time = math.inf
        if _is_too_short(self.request.options.steps, step_time, _is_on_one_machine(self.request.run)):
            return "the run is too short to be worth measuring"
        return None

    def _job_on(self, hardware: Hardware) -> AutoJob:
        run = self.request.run
        cluster = run.cluster
        if run.engine == "real":
            cluster = hardware.cluster()
            if "batch_split" in run.cluster.model_fields_set:
                cluster = cluster.model_copy(update={"batch_split": run.cluster.batch_split})
        workload = self.request.workload
        compute_model = self.request.compute_model
        is_trace_misleading = workload is not None and self._is_trace_misleading(workload, cluster, hardware)
        if workload is None or is_trace_misleading:
            model = build_meta_model(self.request.task)
            device = cluster.nodes[0].device
            seconds = _FLOP_PER_PARAMETER * sum(p.numel() for p in model.parameters()) / max(device.flops.values())
            if hardware.step_times is not None:
                seconds = min(hardware.step_times) / hardware.samples
            workload = untraced_workload(model, device, seconds)
            compute_model = Roofline()
        placement = with_step_times(cluster, hardware, workload, compute_model)
        set_node_speeds(placement, workload, run.batch, compute_model)
        job = self._job(workload, placement, compute_model, run.batch)
        return replace(job, allows_splitting=False) if is_trace_misleading else job

    def _is_trace_misleading(self, workload: Workload, cluster: Cluster, hardware: Hardware) -> bool:
        """Return whether the trace misses most of the measured step, and is not needed to fit the model into memory.

        Scaling it to the measurement would also scale the optimizer, the codec and all else that shares do not divide.
        """
        if hardware.step_times is None:
            return False
        compute_model = self.request.compute_model
        predicted = step_times(workload, cluster.nodes[0].device, hardware.samples, compute_model)
        if min(hardware.step_times) <= _MAX_TRACE_ERROR * predicted.total:
            return False
        num_workers = len(hardware.nodes)
        whole_batches = num_workers * self.request.run.batch
        cost = CostCache(workload).evaluate(DDP(), Placement(cluster, num_workers), whole_batches, compute_model)
        return cost.fits_with_margin

    def _job(self, workload: Workload, placement: Placement, compute_model: ComputeModel, batch: int) -> AutoJob:
        is_trained = self.request.run.task is not None
        options = self.request.options
        steps = options.given_steps or options.steps  # a comparison may run it again with more
        return AutoJob(
            workload=workload,
            placement=placement,
            batch=batch,
            compute_model=compute_model,
            task=self.request.task if is_trained else None,
            steps=steps if is_trained else None,  # the steps of a workload stand for a long run
            is_real=self.request.run.engine == "real",
            exact=self.auto.exact,
            disk_by_rank=self.request.disks.leader_by_rank,
            # On a pool, a rank saves under its own number, so none can stand by.
            keeps_all_nodes=self.request.checkpoint is not None or current_launch(self.request.run.engine).is_on_pool,
        )


def hint_notes(run: BaseRun, options: RunOptions, result: RunResult) -> list[str]:
    """Return what `auto` would have gained, if most of the step of the finished run was communication."""
    strategy = run.strategy
    if not isinstance(strategy, GivesHint) or run.task is None or not result.timing.step_time:
        return []
    split = StepSplit(
        compute=result.timing.step_time - result.timing.exposed_communication,
        communication=result.timing.exposed_communication,
        on_gpu=run.engine == "real" and select_device(options.device, run.workers) == "cuda",
    )
    if run.engine == "simulated":
        split = replace(split, on_gpu=with_cluster(run).cluster.nodes[0].device.efficiency_profile is not None)
    is_short = _is_too_short(options.steps, result.timing.step_time, _is_on_one_machine(run))
    if not split.is_mostly_communication or (run.engine == "real" and is_short):
        return []
    text = strategy.hint(build_meta_model(run.task), split, run.workers, run.task, options.steps)
    return [] if text is None else [text]


def _is_on_one_machine(run: BaseRun) -> bool:
    topology = current_launch(run.engine).topology
    return topology is None or len(set(topology.machine_by_rank)) == 1


def _is_too_short(steps: int, step_time: float, is_on_one_machine: bool) -> bool:
    """Return whether measuring would cost more time than it can save."""
    return steps < _MIN_STEPS_TO_MEASURE or (is_on_one_machine and steps * step_time < _MIN_SECONDS_TO_MEASURE)


@dataclass(frozen=True, kw_only=True)
class _HardwareMeasurement:
    """What every rank runs. It returns the hardware.

    Attributes:
        times_step: Whether a device has room for the whole model and `samples` samples.
        flop_per_sample, dtype: If it has not, the step is estimated from these. None if the model has no trace.
        nominal: Given if the cluster is known, and only the step is not.
    """

    task: Task
    samples: int
    times_step: bool
    flop_per_sample: float | None
    dtype: torch.dtype
    nominal: Hardware | None

    def __call__(self, ctx: Context) -> Hardware:
        seconds = None
        if self.times_step:
            seconds = tuple(measure_step_times(ctx, self.task, self.samples))
        if self.nominal is not None:
            return replace(self.nominal, step_times=seconds, samples=self.samples)
        own_seconds = None if seconds is None else seconds[ctx.rank]
        if own_seconds is None and self.flop_per_sample:
            own_seconds = estimate_step_time(ctx, self.samples * self.flop_per_sample, self.dtype)
        memory = device_memory(ctx.device, ctx.nodes.count(ctx.nodes[ctx.rank]))
        members = Members(group=ctx.workers, nodes=ctx.nodes)
        hardware = measure_hardware(ctx, members, own_seconds, self.samples, memory)
        return replace(hardware, is_step_estimated=not self.times_step)
