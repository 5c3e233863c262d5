"""`ClusterBackend`, which trains a `Run` with the description of its cluster and the cost models."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from functools import cached_property

from geartrain.checkpoint.disks import Disks
from geartrain.checkpoint.files import CheckpointMetadata
from geartrain.common.options import Option
from geartrain.common.parts import load_entry_point
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.core.framework import EAGER
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.trace.rank_log import RunRecord
from geartrain.runtime.launch.launch import current_launch
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import select_workers
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel, Roofline, collect_missing_dtypes
from geartrain.simulator.costs.resolution import needs_workload, resolve_with_costs
from geartrain.simulator.costs.terms import set_node_speeds
from geartrain.simulator.engine import Engine
from geartrain.simulator.graph.framework_overhead import with_framework_timing
from geartrain.simulator.graph.framework_profiles import FrameworkProfile, load_framework
from geartrain.simulator.models.workload_cache import task_workload_if_traceable
from geartrain.simulator.prediction.run_spec import SearchesLayout
from geartrain.simulator.runs import stage_memory
from geartrain.simulator.runs.engines import EngineFactory, create_engines
from geartrain.simulator.runs.run import Run, with_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.workload.spec import Workload
from geartrain.trainer.loop.elastic_config import ElasticConfig
from geartrain.trainer.loop.trainer import Trainer
from geartrain.trainer.run.backend import Backend, BackendDescription, Resolution
from geartrain.trainer.run.config import DistributionOptions, TrainConfig, option_values
from geartrain.trainer.run.device import select_device
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.run import BaseRun


@dataclass(frozen=True, kw_only=True)
class ChoiceRequest:
    """The input of a chooser, which replaces a strategy such as `auto` by another one before the ranks start.

    Choosers are registered under the strategy's name in the entry point group "geartrain.choosers".

    Attributes:
        task: What the ranks run.
        workload: The description of a training step, or None if the task cannot be traced.
        placement: The workers on the run's cluster.
        checkpoint: The checkpoint that the run resumes from, if any.
        elastic: The elastic job that the run joins as one node, if any.
        disks: Which workers see the same output folder.
    """

    run: Run
    options: RunOptions
    task: Task
    workload: Workload | None
    placement: Placement
    compute_model: ComputeModel
    engine: Engine
    checkpoint: CheckpointMetadata | None
    elastic: ElasticConfig | None
    disks: Disks


@dataclass(frozen=True)
class ClusterBackend(Backend):
    """The backend of simulated and emulated runs, of comparisons, and of real runs that need a cost model.

    Attributes:
        engines: May be shared by several runs. Whoever has created it closes it.
        workload: The description of a training step, or None if there is none.
        dtype_notes: The list from `collect_missing_dtypes`, which grows during the run.
        available_memory: The bytes that each worker can allocate, if the pipeline stages are to be fitted to them.
    """

    run: Run
    options: RunOptions
    engines: EngineFactory
    workload: Workload | None = None
    dtype_notes: Sequence[str] = ()
    available_memory: Sequence[int] = ()

    @classmethod
    def create_run(cls, config: TrainConfig, task: Task, strategy: Strategy, workers: int) -> Run:
        distribution = option_values(config, DistributionOptions)
        distribution.update(strategy=strategy, workers=workers)
        return Run(task=task, **distribution)

    @classmethod
    @contextmanager
    def open(cls, run: BaseRun, options: RunOptions) -> Iterator[Backend]:
        run = with_cluster(run)
        with closing(create_engines([run], options)) as engines, collect_missing_dtypes() as dtype_notes:
            with current_launch(run.engine).together(), report_user_errors():
                workload = trace_if_needed(run)
            available_memory: list[int] = []
            # The nodes of an elastic job must all have the same stages.
            if run.engine == "real" and options.join is None and stage_memory.has_default_stages(run.strategy):
                device_type = select_device(options.device, run.workers)
                available_memory = stage_memory.measure_available_memory(current_launch(), device_type, run.workers)
            yield cls(run, options, engines, workload, dtype_notes, available_memory)

    def describe(self) -> BackendDescription:
        cluster = self.run.cluster
        config = {"cluster": cluster.model_dump(mode="json"), "compute": self.engines.compute_model_name(cluster)}
        return BackendDescription(cluster=cluster.name, config=config, injects_faults=bool(cluster.events))

    @cached_property
    def placement(self) -> Placement:
        """Where the ranks run. After `resolve`, it also says how the batch is split among them."""
        return place(self.run)

    @cached_property
    def engine(self) -> Engine:
        """The engine that executes the run."""
        return _engine_for(self.run, self.engines)

    def resolve(
        self, task: Task, checkpoint: CheckpointMetadata | None, elastic: ElasticConfig | None, disks: Disks
    ) -> Resolution:
        run = self.run
        placement = self.placement
        engine = self.engine  # an unusable compute model must fail before any output is written
        compute_model = formula_compute_model(run, self.engines)
        set_node_speeds(placement, self.workload, run.batch, compute_model)
        if run.engine != "simulated":
            compute_model = _default_compute_model(run)

        chosen = Resolution(strategy=run.strategy)
        choose: Callable[[ChoiceRequest], Resolution] | None = load_entry_point("geartrain.choosers", run.strategy.name)
        if choose is not None:
            request = ChoiceRequest(
                run=run,
                options=self.options,
                task=task,
                workload=self.workload,
                placement=placement,
                compute_model=compute_model,
                engine=engine,
                checkpoint=checkpoint,
                elastic=elastic,
                disks=disks,
            )
            chosen = choose(request)
            placement.speeds = chosen.speeds or placement.speeds
        if chosen.active_ranks is not None:
            placement = placement.select_workers(chosen.active_ranks)
        strategy = resolve_with_costs(chosen.strategy, self.workload, placement, run.batch, compute_model, task)
        if self.available_memory and self.workload is not None:
            device_type = select_device(self.options.device, run.workers)
            strategy = stage_memory.fit_stages(
                strategy, self.workload, placement, run.batch, compute_model, self.available_memory, device_type
            )
            strategy = stage_memory.with_saved_stages(current_launch(), strategy, checkpoint)
        return replace(
            chosen,
            strategy=strategy,
            speeds=placement.speeds,
            measures_speeds=_measures_speeds(run) and not chosen.speeds,
            notes=_layout_notes(run, strategy),
        )

    def placement_of(self, trainer: Trainer) -> Placement:
        """Return the part of `placement` that runs `trainer`."""
        if trainer.active_ranks is None:
            return self.placement
        return self.placement.select_workers(trainer.active_ranks)

    def run_ranks(self, trainer: Trainer) -> RunRecord:
        run = self.run
        workers = trainer.num_active_workers(run.workers)
        return self.engine.run(
            trainer,
            select_workers(run.cluster, trainer.active_ranks),
            workers=workers,
            services=tuple(trainer.services(workers)),
            seed=trainer.seed,
            meta=run.workload is not None,
        )

    def peak_samples_per_second(self) -> float | None:
        from geartrain.simulator.runs.utilization import peak_samples_per_second  # slow to import

        return peak_samples_per_second(self.run, self.workload)

    def notes(self) -> tuple[str, ...]:
        return tuple(self.dtype_notes)


def _layout_notes(run: Run, resolved: Strategy) -> tuple[str, ...]:
    if not isinstance(run.strategy, SearchesLayout):
        return ()
    target = run.cluster.name
    if target == LOCAL_CLUSTER_NAME:
        target = f"this machine's CPU cores; describe GPUs with {Option('cluster')}"
    return (f"{run.strategy.name} chose {resolved} for {target}",)


def place(run: Run) -> Placement:
    """Place the run's workers and servers on its cluster. Raises `PlacementError` if they do not fit."""
    return Placement(run.cluster, run.workers, tuple(run.strategy.roles(run.workers).services))


def _measures_speeds(run: Run) -> bool:
    """Return whether the batch is split by speeds that no description of the cluster gives."""
    return run.cluster.batch_split == "speed" and run.engine == "real" and run.cluster.name == LOCAL_CLUSTER_NAME


def trace_if_needed(run: Run) -> Workload | None:
    """Return the description of a training step, or None if the task cannot be traced or nothing needs it."""
    if run.task is None:
        return run.workload
    has_automatic_options = needs_workload(run.strategy)
    if has_automatic_options or (run.cluster.batch_split == "speed" and not _measures_speeds(run)):
        return task_workload_if_traceable(run.task)
    return None  # tracing is slow


def _framework(run: Run) -> FrameworkProfile:
    """Return the run's training framework. Only a timing-only simulation can model one other than geartrain."""
    if run.workload is None:
        return load_framework("eager")
    return load_framework(run.strategy.framework or EAGER)


def _default_compute_model(run: Run) -> ComputeModel:
    """Return the estimator of operator times that `predict` uses unless it is given another."""
    return with_framework_timing(DEFAULT_COMPUTE, _framework(run), run.cluster.nodes[0].device)


def formula_compute_model(run: Run, engines: EngineFactory) -> ComputeModel:
    """Return the estimator of operator times for the analytical model: the default if the run uses it too."""
    if engines.uses_default_compute(run.cluster):
        return _default_compute_model(run)
    return Roofline()


def _engine_for(run: Run, engines: EngineFactory) -> Engine:
    """Return the engine that executes `run`, with the timing of its training framework."""
    engine = engines(run.cluster)
    if (
        isinstance(engine, SimulatedEngine)
        and engines.uses_default_compute(run.cluster)
        and not _framework(run).is_eager
    ):
        return engine.with_compute(_default_compute_model(run))
    return engine
