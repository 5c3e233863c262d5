"""Plays a cluster's scheduler for the chaos test: starts torchrun on each node, injects a fault, and repairs it.

Each fault hits another `STEPS_PER_FAULT` steps of the same training. All responsive workers must exit by themselves.
Only then is a frozen or unreachable node killed. An elastic torchrun must then finish the training on its own; any
other is started again.

`chaos.run_faults` starts this program in namespaces of its own. It prints one JSON `Outcome` for each fault.
"""

from __future__ import annotations

import json
import math
import re
import signal
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import pairwise, product
from pathlib import Path

import torch
from safetensors.torch import load_file

from benchmarks.faults.nodes import (
    RENDEZVOUS_ADDRESS,
    RENDEZVOUS_PORT,
    Disk,
    Node,
    create_nodes,
    preload_modules,
    reap,
    send_signal,
)
from benchmarks.faults.plan import CHECKPOINT_EVERY, NUM_NODES, STEPS_PER_FAULT, Fault, Outcome, is_exact

TASK = f"{Path(__file__).with_name('task.py')}:task"
HANG_SECONDS = 60.0
"""A node hangs after the timeout and these seconds without a new step. PyTorch's timeouts are 5 minutes or more."""

_RESIZED_TOLERANCE = 1e-5  # another number of workers adds the gradients in another order
_RENDEZVOUS_OPTIONS = "is_host=false,last_call_timeout=3,keep_alive_interval=2,keep_alive_max_attempt=4"
_SIGNALS = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP, "pre-emption": signal.SIGTERM}


@dataclass(frozen=True)
class LoggedStep:
    node: str
    step: int
    time: float


class Training:
    """One training that is extended by some steps for each fault.

    Args:
        timeout: Seconds for the option `--timeout`.
        logs: Receives a folder for each fault, with the nodes' output.
        elastic: See `Fault`.
    """

    def __init__(
        self, nodes: Sequence[Node], disk: Disk, strategy: str, timeout: float, logs: Path, elastic: bool = False
    ) -> None:
        self._nodes = nodes
        self._disk = disk
        self._strategy = strategy
        self._timeout = timeout
        self._elastic = elastic
        self._name = strategy.partition(":")[0] + ("-elastic" if elastic else "")
        self._out = disk.path / self._name
        self._all_logs = logs
        self._logs = logs
        self._steps = 0
        self._job_id = ""

    def suffer(self, fault: Fault) -> Outcome:
        """Train for some more steps, disturbed by `fault`."""
        self._steps += STEPS_PER_FAULT
        self._open_logs(f"{self._name}-{self._steps}")
        outcome = Outcome(self._strategy, fault)
        victim = self._nodes[fault.node]
        others = [node for node in self._nodes if node is not victim]
        self._start(self._out, others if fault.kind == "join" else self._nodes)
        if not self._wait_for(lambda: self._has_reached(fault) or self._have_exited(self._nodes)):
            outcome.problems.append("the training hung before the fault")
        workers = self._workers(others if fault.kind == "freeze" else self._nodes)
        time.sleep(fault.delay)
        fault_time = time.monotonic()
        if self._is_finished() or not self._inject(fault):
            outcome.problems += self._finish()
            if outcome.problems:
                return outcome
            return self.suffer(replace(fault, moment="step"))  # the fault came too late

        if not self._wait_for(lambda: workers.isdisjoint(self._workers(self._nodes)), interval=0.1):
            outcome.problems.append("a worker hangs")
        outcome.seconds_to_end = time.monotonic() - fault_time
        outcome.problems += self._check_errors(fault)
        if fault.kind in ("freeze", "link cut"):
            self._kill([victim])
        self._repair()

        continues = self._elastic and fault.target != "job"
        if continues:
            self._wait_for(lambda: self._is_finished() or self._have_exited(self._nodes), interval=0.1)
        # torchrun itself may stay: after the training, it waits five minutes for a node that has died.
        if not self._wait_for(lambda: not self._workers(self._nodes), interval=0.1):
            outcome.problems.append("processes are left")
        if not self._is_finished() and any(node.exit_code == 0 for node in self._nodes):
            outcome.problems.append("a node exited with 0, but the training is unfinished")
        self._kill(self._nodes)
        if not self._is_finished():
            if continues:
                outcome.problems.append("the other nodes did not continue")
            outcome.relaunched = True
            self._start(self._out, self._nodes)
            outcome.problems += self._finish()
        if fault.kind == "join" and _read_result(self._out).get("setup", {}).get("workers") != NUM_NODES:
            outcome.problems.append("the new node did not train")
        self._measure(outcome, fault_time)
        return outcome

    def compare_with_undisturbed_run(self) -> list[str]:
        """Return the differences from the same command in one go, without faults."""
        self._open_logs(f"{self._name}-undisturbed")
        out = self._out.with_name(f"{self._name}-undisturbed")
        self._start(out, self._nodes)
        problems = self._finish()
        if problems:
            return [f"in the undisturbed run, {problem}" for problem in problems]
        tolerance = _RESIZED_TOLERANCE if self._elastic else 0.0
        losses = _read_result(self._out)["quality"]["losses"]
        for step, expected_loss in _read_result(out)["quality"]["losses"].items():
            if not math.isclose(losses.get(step, math.inf), expected_loss, rel_tol=tolerance):
                problems.append(f"the loss of step {step} is {losses.get(step)}, and {expected_loss} if undisturbed")
                break
        weights = load_file(self._out / "model/model.safetensors")
        for name, expected in load_file(out / "model/model.safetensors").items():
            if not torch.allclose(weights[name], expected, rtol=0, atol=tolerance):
                problems.append(f"{name} differs from that of an undisturbed run")
        return problems

    def _open_logs(self, name: str) -> None:
        self._logs = self._all_logs / name
        self._logs.mkdir(parents=True)
        (self._logs / "steps").touch()

    def _start(self, out: Path, nodes: Sequence[Node]) -> None:
        self._job_id = uuid.uuid4().hex
        for node in nodes:
            self._start_node(node, out)

    def _start_node(self, node: Node, out: Path) -> None:
        args = ["--nnodes", f"2:{NUM_NODES}", "--max-restarts", "20"] if self._elastic else ["--nnodes", str(NUM_NODES)]
        args += ["--rdzv-backend", "c10d", "--rdzv-endpoint", f"{RENDEZVOUS_ADDRESS}:{RENDEZVOUS_PORT}"]
        args += ["--rdzv-id", self._job_id, "--rdzv-conf", _RENDEZVOUS_OPTIONS, "--log-dir", str(self._logs)]
        args += ["--start-method", "fork", "--run-path", str(Path(__file__).with_name("worker.py"))]
        args += ["train", "--task", TASK, "--strategy", self._strategy, "--batch", "12", "--steps", str(self._steps)]
        args += ["--out", str(out), "--resume", "--checkpoint-every", str(CHECKPOINT_EVERY)]
        args += ["--timeout", f"{self._timeout} s"]
        environ = {"CHAOS_FOLDER": str(self._logs), "CHAOS_ELASTIC": str(self._elastic)}
        node.start(args, environ, self._logs / f"torchrun-{node.name}")

    def _workers(self, nodes: Sequence[Node]) -> set[int]:
        return {pid for node in nodes for pid in node.workers()}

    def _is_finished(self) -> bool:
        return _read_result(self._out).get("steps") == self._steps

    def _output(self, node: Node) -> str:
        path = self._logs / node.name
        return path.read_text(errors="replace") if path.exists() else ""

    def _logged_steps(self) -> list[LoggedStep]:
        steps = []
        for line in (self._logs / "steps").read_text().split("\n")[:-1]:
            node, step, seconds = line.split()
            steps.append(LoggedStep(node, int(step), float(seconds)))
        return steps

    def _has_reached(self, fault: Fault) -> bool:
        if fault.moment == "launch":
            return any("machines, started by" in self._output(node) for node in self._nodes)
        step = max((entry.step for entry in self._logged_steps()), default=0)
        if fault.moment == "end":
            return step == self._steps
        if step < self._steps - STEPS_PER_FAULT + fault.step:
            return False
        return fault.moment == "step" or any(self._out.glob("checkpoints/step-*/.incomplete"))

    def _inject(self, fault: Fault) -> bool:
        """Inject `fault`. Return False if there is nothing left for it to hit."""
        node = self._nodes[fault.node]
        if fault.kind == "join":
            (self._logs / "slow").touch()
            self._start_node(node, self._out)
            return True
        if not node.workers():
            return False
        if fault.kind == "link cut":
            node.set_link("down")
            return True
        if fault.kind == "full disk":
            disk = self._disk if fault.target == "shared" else node.temporary_disk
            disk.fill()
            return True
        if fault.kind == "pre-emption":
            (self._logs / "slow").touch()  # or the training might end before it notices
        if fault.target == "worker":
            pids = node.workers()
        elif fault.target == "torchrun":
            pids = [node.pid]
        elif fault.target == "node":
            pids = node.processes()
        else:
            pids = [pid for each in self._nodes for pid in each.processes()]
        return send_signal(pids, _SIGNALS[fault.kind])

    def _repair(self) -> None:
        self._disk.free()
        (self._logs / "slow").unlink(missing_ok=True)
        for node in self._nodes:
            node.set_link("up")
            node.temporary_disk.free()

    def _kill(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            self._wait_for(lambda node=node: not send_signal(node.processes(), signal.SIGKILL))
        self._wait_for(lambda: self._have_exited(nodes))

    def _have_exited(self, nodes: Sequence[Node]) -> bool:
        return all(node.exit_code is not None for node in nodes)

    def _wait_for(self, condition: Callable[[], bool], interval: float = 0.01) -> bool:
        """Return whether `condition` comes true before the training hangs. A long or slow one does not hang."""
        limit = self._timeout + HANG_SECONDS
        deadline = time.monotonic() + limit
        while True:
            reap(self._nodes)
            if condition():
                return True
            if time.monotonic() >= deadline:
                deadline = self._time_of_last_new_step() + limit
                if time.monotonic() >= deadline:
                    return False
            time.sleep(interval)

    def _time_of_last_new_step(self) -> float:
        """Return when the highest step was first logged. Repeated steps do not count: restarts might never end."""
        highest = max(self._logged_steps(), key=lambda entry: entry.step, default=None)
        return -math.inf if highest is None else highest.time

    def _wait_for_exit(self, nodes: Sequence[Node]) -> list[str]:
        """Wait until nothing runs on `nodes`, and return the problems if that does not happen."""
        if not self._wait_for(lambda: self._have_exited(nodes), interval=0.1):
            return [f"{node.name} hangs" for node in nodes if node.exit_code is None]
        self._wait_for(lambda: not any(node.processes() for node in nodes), interval=0.1)
        return [f"processes are left on {node.name}" for node in nodes if node.processes()]

    def _finish(self) -> list[str]:
        """Wait for commands that no fault disturbs, and return their problems."""
        problems = self._wait_for_exit(self._nodes)
        codes = [node.exit_code for node in self._nodes]
        if any(codes):
            problems.append(f"without a fault, the nodes exited with {codes}")
        self._kill(self._nodes)
        return problems

    def _check_errors(self, fault: Fault) -> list[str]:
        problems = []
        output = "\n".join(self._output(node) for node in self._nodes)
        if re.search("^Traceback", output, re.MULTILINE):
            problems.append("a node printed a traceback instead of an error")
        has_failed = (
            any(node.exit_code for node in self._nodes) or "Error:" in output
        )  # the launcher may not have ended
        if fault.kind == "full disk" and has_failed and "No space left" not in " ".join(output.split()):
            problems.append("the error does not say that the disk is full")
        return problems

    def _measure(self, outcome: Outcome, fault_time: float) -> None:
        logged = self._logged_steps()
        for node in self._nodes:
            steps = [entry.step for entry in logged if entry.node == node.name]
            outcome.steps_lost = max(outcome.steps_lost, len(steps) - len(set(steps)))
        first_times: dict[int, float] = {}
        for entry in logged:
            first_times.setdefault(entry.step, entry.time)
        later_times = sorted(seconds for seconds in first_times.values() if seconds > fault_time)
        times = [fault_time, *later_times, time.monotonic()]
        outcome.seconds_to_recover = max(end - begin for begin, end in pairwise(times))

        limit = 2 * CHECKPOINT_EVERY  # training goes on while a checkpoint is written, at most until the next one
        if outcome.fault.kind in ("pre-emption", "join"):
            limit = 0
        # A step of an earlier fault is only repeated if a complete checkpoint was lost.
        if outcome.steps_lost > limit or min(first_times, default=0) <= self._steps - STEPS_PER_FAULT:
            outcome.problems.append("steps were lost that a checkpoint should have kept")


def _read_result(out: Path) -> dict:
    path = out / "run.json"
    return json.loads(path.read_text()) if path.exists() else {}


def run_plan(plan: dict[str, list[Fault]], timeout: float, mounts: Path, logs: Path) -> Iterator[Outcome]:
    """Yield the outcome of each fault. A training's last one includes the comparison with an undisturbed run."""
    preload_modules()
    nodes = create_nodes(NUM_NODES, mounts)
    disk = Disk(mounts / "shared")
    for strategy, elastic in product(plan, (False, True)):
        faults = [fault for fault in plan[strategy] if fault.elastic == elastic]
        training = Training(nodes, disk, strategy, timeout, logs, elastic)
        for number, fault in enumerate(faults, start=1):
            outcome = training.suffer(fault)
            if number == len(faults) and is_exact(strategy):
                outcome.problems += training.compare_with_undisturbed_run()
            yield outcome


def main() -> None:
    plan = {}
    for strategy, faults in json.loads(sys.argv[1]).items():
        plan[strategy] = [Fault(**fault) for fault in faults]
    for outcome in run_plan(plan, float(sys.argv[2]), Path(sys.argv[3]), Path(sys.argv[4])):
        print(json.dumps(asdict(outcome)), flush=True)


if __name__ == "__main__":
    main()
