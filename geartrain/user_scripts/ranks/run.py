"""Runs an unmodified `torchrun` script under the virtual clock."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from geartrain.common.errors import ConfigurationError, GeartrainError, RunError, ScriptError
from geartrain.common.options import Option
from geartrain.common.os_features import require_posix
from geartrain.common.resource_limits import check_int_range
from geartrain.common.usercode.main_module import MainModule
from geartrain.engines.launch.launcher_env import DEFAULT_MASTER_PORT, make_torchrun_env
from geartrain.engines.simulated.failure_reports import FailureExplainer
from geartrain.engines.simulated.host_gpus import call_in_forkable_process, write_output
from geartrain.engines.simulated.state import SimulationState
from geartrain.perf.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.comm.transfer_times import route_collective
from geartrain.perf.compute.models import ComputeModel
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.user_scripts.command.launch import Launch
from geartrain.user_scripts.command.nested import detect_nested_launch
from geartrain.user_scripts.failures.experiments import RelevantExperiments
from geartrain.user_scripts.fake_cuda.fallbacks.stand_ins import MissingPackageError
from geartrain.user_scripts.fake_cuda.unsupported import DataParallelError, is_too_few_ranks_error, suggest_workaround
from geartrain.user_scripts.memory.host_guard import shapes_only_advice
from geartrain.user_scripts.ranks.main import ScriptObserver, SimulatedScript
from geartrain.user_scripts.ranks.preloading import preload_torch_modules
from geartrain.user_scripts.ranks.processes import run_script_in_forked_ranks
from geartrain.user_scripts.ranks.reruns import explain_by_reruns
from geartrain.user_scripts.rounds import find_round_length
from geartrain.user_scripts.sandbox.session import Sandbox
from geartrain.user_scripts.shapes_only.run import DEFAULT_STEPS, run_shapes_only

HID_GPUS_REASON = "The script uses all GPUs of a node. Restarting it with one visible GPU per rank."


def simulate_script(
    script: str | MainModule,
    args: Sequence[str],
    cluster: Cluster,
    ranks: int,
    *,
    compute: ComputeModel | None = None,
    real_clock: bool = False,
    seed: int | None = None,
    module: bool = False,
    fake_cuda: bool = True,
    steps: int | None = None,
    measure_host: bool = False,
    shapes_only: bool = False,
    share_ranks: bool = True,
    observer: ScriptObserver | None = None,
    on_restart: Callable[[str], None] | None = None,
    sandbox: Sandbox | None = None,
    explain: bool = False,
) -> RunRecord:
    """Run a script on `ranks` simulated devices of a cluster, with one process per rank.

    Args:
        script: A Python file that reads RANK, WORLD_SIZE and so on from its environment, as under torchrun.
            A `MainModule`, such as the `Launch` of a command, brings its own `args` and `module`.
        args: Command-line arguments of the script.
        cluster: The nodes and links to simulate.
        ranks: Number of ranks, placed one per device, node by node.
        compute: Estimates operator times. With None, computation takes no time.
        real_clock: Whether `time.time`, `sleep` and similar functions use real time.
        seed: Seed for the ranks' (distinct) initial RNG states, jitter and stragglers. None picks a new seed for every
            run.
        module: Whether `script` is a module name, as with `python -m`.
        fake_cuda: Whether to give the script the cluster's GPUs, computing on the CPU. The host's GPUs are never used.
        steps: Stop the script after this many optimizer steps. Default: run it to its end. With `shapes_only`, time 3
            steps, and then look ahead for the peak of memory.
        shapes_only: Give large tensors no data, to get the step time and memory of a job that this machine cannot
            hold. Losses and other computed values are then placeholders.
        share_ranks: With `shapes_only`, run one process for each class of equivalent ranks.
        measure_host: Whether to add the CPU time that data loaders and Python code take on this machine.
        observer: Observes the script in each rank's process. It must be picklable.
        on_restart: Called with the reason, instead of printing it, before the script starts again: with the unused GPUs
            of a node hidden, or with a stand-in for a CUDA package that it needs.
        sandbox: Gives each attempt a fresh view. With None, side effects are real, and so there is no looking ahead.
        explain: Whether to add to an error what it involves, and which changed setting cures it in a rerun.

    Raises:
        ScriptError: If the script cannot be simulated.
        NestedLaunchError: If it starts a launcher or another training process.
        DeadlockError, CollectiveMismatch, RankFailed: If the run fails. These carry the partial record.
    """
    require_posix("simulating a script")
    looks_ahead = shapes_only and steps is None and sandbox is not None
    if steps is not None:
        check_int_range(Option("steps"), steps, minimum=1)
    elif shapes_only:
        steps = DEFAULT_STEPS
    if not (share_ranks or shapes_only):
        raise ConfigurationError(
            "{} has no effect without {}", Option("share_ranks", False), Option("shapes_only", True)
        )
    main = MainModule(script, tuple(args), module) if isinstance(script, str) else script
    if not isinstance(main, Launch):
        main = Launch(main.name, main.arguments, main.is_module, ranks=ranks)
    main.check()
    placement = Placement(cluster, ranks)
    nodes = placement.nodes
    if cluster.name == LOCAL_CLUSTER_NAME:
        nodes = (0,) * ranks  # its one node per rank only models compute
    make_env = partial(
        make_torchrun_env, address="127.0.0.1", port=DEFAULT_MASTER_PORT, run_id="simulated", agent_store=False
    )
    environments = {rank: {**make_env(rank, nodes), "OMP_NUM_THREADS": "1"} for rank in range(ranks)}
    run_seed = int.from_bytes(os.urandom(4), "little") if seed is None else seed
    program = SimulatedScript(
        main,
        environments,
        run_seed,
        real_clock,
        fake_cuda,
        steps,
        measure_host=measure_host,
        shapes_only=shapes_only,
        share_ranks=share_ranks,
        looks_ahead=looks_ahead,
        observer=observer,
        sandbox=sandbox,
    )
    simulate = partial(_simulate_guarded, cluster=cluster, compute=compute, explain=explain)
    can_hide_gpus = nodes.count(0) < cluster.node(0)[0].devices_per_node
    while True:
        try:
            return call_in_forkable_process(partial(simulate, program), main.new_interpreter)
        except MissingPackageError as error:
            if str(error) in main.stand_ins:  # the script has changed the variable that lists them
                raise ScriptError(f"the script needs {error}, but does not accept its stand-in") from None
            main.stand_ins.append(str(error))
            reason = f"The script needs {error}, which is not installed. Restarting it with a stand-in."
        except GeartrainError as error:
            if isinstance(error, DataParallelError) and not (ranks == 1 and main.chose_ranks):
                raise
            if not (can_hide_gpus and is_too_few_ranks_error(error)):
                raise
            can_hide_gpus = False
            program = _hide_unused_gpus(program)
            reason = HID_GPUS_REASON
        if on_restart:
            on_restart(reason)
        else:
            write_output("stderr", f"{reason}\n")


def _hide_unused_gpus(program: SimulatedScript) -> SimulatedScript:
    environments = {
        rank: {**env, "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(int(env["LOCAL_WORLD_SIZE"]))))}
        for rank, env in program.environment.items()
    }
    return replace(program, environment=environments)


def _collective_seconds(cluster: Cluster, world_size: int, kind: str, ranks: tuple[int, ...], nbytes: int) -> float:
    routed = route_collective(Placement(cluster, world_size), kind, ranks, nbytes)
    return routed.overhead_seconds + routed.transmission_seconds


def _describe_simulator_limit(error: BaseException) -> str:
    """Return why an error would not occur on the real cluster, or "" if it is the script's own."""
    if "DefaultCPUAllocator" in str(error):
        return f"  this machine has too little memory for the script's tensors\n  change:  {shapes_only_advice()}"
    return suggest_workaround(str(error))


def _simulate_guarded(
    program: SimulatedScript, cluster: Cluster, compute: ComputeModel | None, explain: bool
) -> RunRecord:
    with detect_nested_launch(program.sandbox) as folder:
        program = replace(program, run_folder=folder, relevant=RelevantExperiments() if explain else None)
        try:
            record = _simulate(program, cluster, compute)
        except RunError as error:
            if not is_too_few_ranks_error(error):  # which a restart cures
                explain_by_reruns(error, program, partial(_simulate, cluster=cluster, compute=compute))
            raise
        length = max(map(find_round_length, record.logs), default=0)
        if not length:
            return record
        # Looking ahead has shown that the round is short.
        write_output("stderr", f"Some work recurs after {length} steps: starting again to time a whole round.\n")
        try:
            return _simulate(replace(program, steps=DEFAULT_STEPS - 1 + length), cluster, compute)
        except RunError:  # the verdict on the first run says what was not timed
            return record


def _simulate(program: SimulatedScript, cluster: Cluster, compute: ComputeModel | None) -> RunRecord:
    preload_torch_modules(program.main)

    def make_simulation() -> SimulationState:
        explain = FailureExplainer(_describe_simulator_limit)
        explain.simulation = SimulationState(Placement(cluster, len(program.environment)), explain, compute)
        explain.set_timeout(program.main.timeout)
        return explain.simulation

    def run(simulation: SimulationState, max_memory_errors: int | None) -> RunRecord:
        return _run_attempt(replace(program, max_memory_errors=max_memory_errors), simulation, compute)

    if program.shapes_only:
        record = run_shapes_only(make_simulation, run, program.share_ranks)
    else:
        simulation = make_simulation()
        try:
            record = run(simulation, None)
        except RunError as error:
            if simulation.caught_memory_errors is not None and program.observer is None:
                note = f"  note:    {Option('shapes_only', True)} goes on past this error, and tells what would fit"
                error.args = (f"{error.args[0]}\n{note}", *error.args[1:])
            raise
    record.collective_seconds = partial(_collective_seconds, cluster, len(program.environment))
    record.cluster = cluster
    record.compute_model = compute
    record.measures_host = program.measure_host
    return record


def _run_attempt(program: SimulatedScript, simulation: SimulationState, compute: ComputeModel | None) -> RunRecord:
    if program.sandbox is None:
        return run_script_in_forked_ranks(program, simulation, compute)
    with program.sandbox.attempt() as attempt:
        try:
            record = run_script_in_forked_ranks(replace(program, attempt=attempt), simulation, compute)
        finally:  # also without an error, since a failure while looking ahead only narrows the verdict
            attempt.raise_if_write_failed()
        return replace(record, refusals=attempt.notes())
