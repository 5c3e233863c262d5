"""Implements `geartrain.self_test`, which checks on the user's machines that training computes the right model.

After the checks in `node_checks.py` and `run_trials.py`, it trains with each family of strategies.

Each family is represented by one member, with options under which it must equal a plain loop. It trains
half of the steps through `geartrain.train`, and the other half after resuming from its checkpoint.
"""

from __future__ import annotations

import logging
import os
import pkgutil
import platform
import re
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from rich.table import Table
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from geartrain.cli.doctor.node_checks import NodeCheck, Outcome, check_codecs, check_device, check_link, run_check
from geartrain.cli.doctor.run_trials import TRIALS, RunTrial
from geartrain.common.errors import ConfigurationError, GeartrainError, PreemptedError
from geartrain.common.os_features import require_posix
from geartrain.common.output_files import make_folder, wrap_write_errors, write_files_atomically
from geartrain.common.parts import part_entry_points
from geartrain.common.redaction import redact_for_sharing
from geartrain.common.result import DisplayItem, Paragraph, Result, render_result_page
from geartrain.common.units import format_time
from geartrain.core.results.run_result import RunResult
from geartrain.core.task.definition import Task
from geartrain.core.trace.run_files import pretty_json, software_versions, to_jsonable
from geartrain.elastic.join import JOIN_VARIABLE
from geartrain.network.invite import Invite, split_address
from geartrain.runtime.launch.child_processes import temporary_environ
from geartrain.runtime.launch.launch import current_launch, join_launch
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.prediction.estimate import predict_one
from geartrain.simulator.runs.arguments import resolve_cluster_or_gpu
from geartrain.simulator.runs.run import Run
from geartrain.trainer.run.arguments import resolve_worker_count
from geartrain.trainer.run.device import select_device
from geartrain.trainer.run.execute import shared_temporary_folder
from geartrain.trainer.train import default_num_workers, train

logger = logging.getLogger(__name__)

STEPS = 16
_RESUME_STEP = STEPS // 2
_BATCH_PER_WORKER = 16
_SEQ_LEN = 16
_VOCAB_SIZE = 64
_HIDDEN_SIZE = 64
_TIMEOUT = "60 s"
_TOLERANCE = 1e-4
"""For a loss, relative to its value; for the weights, relative to the distance that training has moved them."""

_REPORTED_ENV_PREFIXES = ("NCCL_", "TORCH_NCCL_", "GLOO_", "CUDA_VISIBLE_DEVICES")
_SECRET_ENV_NAME = re.compile("TOKEN|SECRET|PASSWORD|KEY")

_CORE_FAMILIES = {
    "data parallel": "ddp",
    "sharded": "fsdp",
    "tensor parallel": "tensor_parallel:tp={degree}",
    "pipeline": "pipeline:pp={degree}",
    "compressed": "gtop_k:density=1.0",
    "local": "local_sgd:period=1",
    "decentralized": "dpsgd:graph=uniform,order=adapt_then_combine",
    "servers": "parameter_server",
}
"""The strategy that stands for each family. `degree` is the smallest divisor of the number of workers above 1."""

_FAMILIES_FOR_ONE_WORKER = ("data parallel", "sharded")


@dataclass(frozen=True, kw_only=True)
class RegisteredFamily:
    """A further family, which a paper registers by name in the entry point group "geartrain.self_test".

    Attributes:
        strategy: Its member, with options under which it must equal a plain loop.
        after: The family of the core that it follows in the report.
    """

    strategy: str
    after: str


def list_families() -> dict[str, str]:
    """Return the strategy that stands for each family, in the order of the report."""
    rows = [(name, name, strategy) for name, strategy in _CORE_FAMILIES.items()]
    for name, reference in sorted(part_entry_points("geartrain.self_test").items()):
        family: RegisteredFamily = pkgutil.resolve_name(reference)
        rows.append((family.after, name, family.strategy))
    order = list(_CORE_FAMILIES)
    rows.sort(key=lambda row: order.index(row[0]))
    return {name: strategy for _, name, strategy in rows}


@dataclass(frozen=True, kw_only=True)
class FamilyResult:
    """The self-test of one family of strategies.

    Attributes:
        reason: Why it failed or was not checked.
        details: The traceback of an error.
        loss_error, weight_error: Largest relative difference from the plain loop's losses, and that of the weights.
        step_time, predicted_step_time: In seconds. They do not affect the outcome.
    """

    family: str
    strategy: str
    outcome: Outcome
    reason: str = ""
    details: str = ""
    loss_error: float | None = None
    weight_error: float | None = None
    step_time: float | None = None
    predicted_step_time: float | None = None


@dataclass(frozen=True, kw_only=True, repr=False)
class SelfTestReport(Result):
    """The results of `geartrain doctor --train`, without credentials, the server's address or the user's home folder.

    Attributes:
        checks: Those of the device, the codecs, the link, and a script under `geartrain run` with a second node. Under
            a launcher, each is the first failure of any process, or else the result of the first process.
        setup: The launcher, the devices, the versions and the environment variables of NCCL and gloo.
        prediction_basis: What the predictions assume, or why there are none.
        file: The JSON file to attach to a bug report.
    """

    checks: tuple[NodeCheck, ...]
    families: tuple[FamilyResult, ...]
    workers: int
    device: str
    setup: Mapping[str, Any]
    prediction_basis: str
    seconds: float
    file: Path

    @property
    def outcome(self) -> Outcome:
        """The verdict: "failed" if anything failed, else "not checked" if anything did not run, else "passed"."""
        outcomes = {family.outcome for family in self.families} | {check.outcome for check in self.checks}
        if "failed" in outcomes:
            return "failed"
        return "not checked" if "not checked" in outcomes else "passed"

    def _headline(self) -> str:
        total = len(self.families)
        count = sum(family.outcome == self.outcome for family in self.families)
        where = f"{self.workers} {'CPU worker' if self.device == 'cpu' else 'GPU'}{'' if self.workers == 1 else 's'}"
        failed = [f"the {check.name}" for check in self.checks if check.outcome == "failed"]
        if failed:
            if count:
                failed.append(f"{count} of {total} families of strategies")
            return f"Failed: {' and '.join(failed)}."
        if self.outcome == "failed":
            return f"Failed: {count} of {total} families of strategies did not train correctly on {where}."
        if self.outcome == "not checked":
            return f"Not checked: {count} of {total} families did not run on {where}; {total - count} passed."
        has_run = any(check.name in TRIALS and check.outcome == "passed" for check in self.checks)
        script = "a script on two nodes, and " if has_run else ""
        return f"Passed: {script}{total} families of strategies on {where} match a plain loop."

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the verdict, the checks, a row for each family, and the reasons for those that did not pass."""
        yield Paragraph(self._headline(), "bold")
        yield Paragraph("")
        versions = self.setup["versions"]
        software = [
            f"{name} {versions[name]}" for name in ("geartrain", "python", "torch", "cuda") if versions.get(name)
        ]
        yield Paragraph(", ".join([*software, self.setup["platform"]]), label="System")
        for check in self.checks:
            yield Paragraph(f"{check.outcome}: {check.summary}", label=check.name[0].upper() + check.name[1:])
        yield Paragraph("")
        table = Table("family", "strategy", "outcome", "weight error", "step", "predicted")
        for family in self.families:
            error = "" if family.weight_error is None else f"{family.weight_error:.0e}"
            times = [format_time(time) if time else "" for time in (family.step_time, family.predicted_step_time)]
            table.add_row(family.family, family.strategy.partition(":")[0], family.outcome, error, *times)
        yield table
        yield Paragraph("")
        names_by_reason: dict[str, list[str]] = {}
        for family in self.families:
            if family.reason:
                names_by_reason.setdefault(family.reason, []).append(family.family)
        for reason, names in names_by_reason.items():
            yield Paragraph(f"{', '.join(names)}: {reason}", "yellow")
        yield Paragraph(f"Each strategy trained a small float32 model for {STEPS} steps, and resumed halfway.", "dim")
        yield Paragraph(f"Times do not affect the verdict. {self.prediction_basis}", "dim")
        yield Paragraph(f"Took {format_time(self.seconds)}. Paste this output into a bug report, and attach:")
        yield Paragraph(f"  {redact_for_sharing(str(self.file))}", "code")

    def as_json(self) -> dict[str, Any]:
        """Return the contents of `file`."""
        return {"outcome": self.outcome, **to_jsonable(asdict(self)), "file": self.file.name}

    def records(self) -> list[dict[str, Any]]:
        """Return one dictionary per family."""
        return [asdict(family) for family in self.families]

    def files(self) -> Mapping[str, bytes]:
        return {self.file.name: pretty_json(self.as_json())}

    def to_html(self) -> str:
        return render_result_page("Self-test of training", self.display_items())


def self_test(
    *, workers: int | None = None, device: str | None = None, join: str | Path | None = None, out: str | Path = "."
) -> SelfTestReport:
    """Check the device, and compare a script on two nodes, and each family of strategies, with a plain PyTorch loop.

    This is `geartrain doctor --train`. Under a launcher, call it in every process.

    Args:
        workers: Default: as many as the launcher started, else one per GPU, else 2.
        device: See `train`.
        join: An invite or its path, to also measure the link to that job's server. This does not join the job.
            Default: `GEARTRAIN_JOIN`.
        out: Folder for the report and for temporary checkpoints. All machines must have access to it.

    Raises:
        ConfigurationError: If an argument is invalid. A training that fails is part of the report.

    Example:
        >>> self_test().outcome  # doctest: +SKIP
        'passed'
    """
    require_posix("the test of training")
    join = join or os.environ.get(JOIN_VARIABLE)
    invite = Invite.load(join) if join else None
    with join_launch(), ExitStack() as stack:
        stack.enter_context(temporary_environ({JOIN_VARIABLE: ""}))  # these trainings must not join the user's job
        return _run_self_test(workers, device, invite, Path(out), stack)


def _run_self_test(
    requested_workers: int | None, requested_device: str | None, invite: Invite | None, out: Path, stack: ExitStack
) -> SelfTestReport:
    launch = current_launch()
    begin = time.monotonic()
    if requested_workers is None:
        workers = default_num_workers("real", requested_device)
        if select_device(requested_device, workers) == "cpu" and not launch.is_launched:
            workers = max(workers, 2)
    else:
        workers = resolve_worker_count(requested_workers)
    launch.check_size(workers, 0)
    device = select_device(requested_device, workers)
    degree = next((divisor for divisor in range(2, workers + 1) if workers % divisor == 0), 1)
    strategies = {family: strategy.format(degree=degree) for family, strategy in list_families().items()}
    tester = _FamilyTester(workers, device, degree)

    make_folder(out)
    with wrap_write_errors(out):
        folder = shared_temporary_folder(launch, stack, out)
    redact = partial(redact_for_sharing, secrets=_secrets_of(invite))
    report = SelfTestReport(
        checks=(),
        families=tuple(
            FamilyResult(family=family, strategy=strategy, outcome="not checked", reason="the test ended early")
            for family, strategy in strategies.items()
        ),
        workers=workers,
        device=device,
        setup=_describe_setup(redact),
        prediction_basis=tester.prediction_basis,
        seconds=0.0,
        file=out / f"geartrain-doctor-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}.json",
    )

    def save() -> SelfTestReport:
        if launch.rank == 0:
            write_files_atomically({report.file: pretty_json(report.as_json())})
        return report if launch.is_broken else launch.on_rank_zero(lambda: report)

    own_device = _own_device(device)
    checks = {"device": partial(check_device, own_device), "codecs": partial(check_codecs, own_device)}
    if invite is not None:
        checks["link"] = partial(check_link, invite)
    for name in ("device", "codecs", "link", *TRIALS):
        save()
        if name in checks:
            check = run_check(name, checks[name])
        elif name in TRIALS:
            logger.info("Testing the %s", name)
            check = launch.on_rank_zero(partial(_check_trial, name, TRIALS[name], device))
        else:
            check = NodeCheck(name=name, outcome="skipped", summary="this needs the invite of an elastic job")
        check = replace(check, summary=redact(check.summary), details=redact(check.details))
        report = replace(report, checks=(*report.checks, _first_failure(launch.all_gather(check))))

    for index, (family, strategy) in enumerate(strategies.items()):
        save()  # always up to date, because a fault of the hardware may kill this process too
        logger.info("Testing %s (%d of %d)", family, index + 1, len(strategies))
        families = list(report.families)
        result = tester.test(family, strategy, folder / str(index))
        families[index] = replace(result, reason=redact(result.reason), details=redact(result.details))
        report = replace(report, families=tuple(families), seconds=time.monotonic() - begin)
        if launch.is_broken:
            break
    return save()


def _check_trial(name: str, trial: RunTrial, device: str) -> NodeCheck:
    if (obstacle := trial.find_obstacle()) is not None:
        return NodeCheck(name=name, outcome="skipped", summary=obstacle)
    return run_check(name, partial(trial.run, device))


def _own_device(device_type: str) -> torch.device:
    """Return the device on which this process would train."""
    launch = current_launch()
    if device_type == "cuda" and launch.topology is not None:
        index = launch.topology.cuda_index_by_rank[launch.rank]
        return torch.device("cpu") if index is None else torch.device("cuda", index)
    return torch.device("cpu") if device_type == "cpu" else torch.device(device_type, 0)


def _first_failure(check_by_rank: list[NodeCheck]) -> NodeCheck:
    """Return the result of the first process that failed, or else that of rank 0."""
    for rank, check in enumerate(check_by_rank):
        if check.outcome == "failed" and len(check_by_rank) > 1:
            return replace(check, summary=f"on rank {rank}, {check.summary}")
    return check_by_rank[0]


def _secrets_of(invite: Invite | None) -> list[str]:
    if invite is None:
        return []
    return [invite.token, *(split_address(address)[0].strip("[]") for address in invite.addresses)]


def _describe_setup(redact: Callable[[str], str]) -> dict[str, Any]:
    environment = {}
    for name, value in os.environ.items():
        if name.startswith(_REPORTED_ENV_PREFIXES) and not _SECRET_ENV_NAME.search(name):
            environment[name] = redact(value)
    return {
        "platform": platform.platform(),
        "launch": redact(str(current_launch().topology or "no launcher")),
        "gpus": [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())],
        "versions": {**software_versions(), "cuda": torch.version.cuda},
        "environment": environment,
    }


class _Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(_HIDDEN_SIZE)
        self.up = nn.Linear(_HIDDEN_SIZE, width)
        self.down = nn.Linear(width, _HIDDEN_SIZE)

    def forward(self, hidden: Tensor) -> Any:
        return hidden + self.down(nn.functional.gelu(self.up(self.norm(hidden))))


@dataclass(frozen=True)
class _PlainLoop:
    """The losses and final weights of a plain loop, and how far those are from the initial ones."""

    losses: list[float]
    weights: Tensor
    distance: Tensor

    def weight_error(self, weights: Tensor) -> float:
        return float((weights - self.weights).norm() / self.distance)


class _FamilyTester:
    """Holds the task and the plain loop's results, and tests one strategy at a time."""

    def __init__(self, workers: int, device: str, degree: int) -> None:
        self._workers = workers
        self._device = device
        self._batch = _BATCH_PER_WORKER * workers
        tokens = torch.randint(_VOCAB_SIZE, (STEPS * self._batch, _SEQ_LEN), generator=torch.Generator().manual_seed(0))
        # With each batch sorted, the workers see different tokens, so that a missed exchange changes the result.
        tokens = tokens.view(STEPS, -1).sort().values.view(-1, _SEQ_LEN)

        def build_model() -> nn.Module:
            blocks = [_Block(128 * degree) for _ in range(max(2, degree))]
            return nn.Sequential(nn.Embedding(_VOCAB_SIZE, _HIDDEN_SIZE), *blocks, nn.Linear(_HIDDEN_SIZE, _VOCAB_SIZE))

        self._task = Task(
            model=build_model,
            train_data=_dataset(tokens),
            loss=_loss,
            optimizer=_make_optimizer,
            shuffle=False,
            name="self-test",
        )
        self._plain_loop = self._train_plain_loop(tokens)
        self._cluster: Cluster | None = None
        self._compute: ComputeModel | None = None
        self.prediction_basis = self._choose_cluster()

    def _train_plain_loop(self, tokens: Tensor) -> _PlainLoop:
        """Train on the CPU of this process, with nothing of geartrain but the initial weights."""
        model = self._task.build_model(0)
        initial_weights = _flat_weights(model)
        optimizer = _make_optimizer(model)
        losses = []
        with torch.enable_grad():
            for inputs in tokens.split(self._batch):
                loss = _loss(model, _dataset(inputs).tensors)
                optimizer.zero_grad()
                torch.autograd.backward(loss)
                optimizer.step()
                losses.append(loss.item())
        weights = _flat_weights(model)
        return _PlainLoop(losses, weights, (weights - initial_weights).norm())

    def _choose_cluster(self) -> str:
        """Set the cluster to predict for, if one is known, and return a sentence about it."""
        if self._device == "cuda":
            name = torch.cuda.get_device_name()
            try:
                self._cluster = resolve_cluster_or_gpu(None, name.removeprefix("NVIDIA "), self._workers)
            except GeartrainError:
                return f"There are no predictions, because no preset describes the {name}."
            return f"Predictions assume {self._cluster.summary}."
        if self._device == "mps":
            return "There are no predictions, because no preset describes an Apple GPU."
        if current_launch().num_machines > 1:
            return "There are no predictions, because the network is unknown."
        self._cluster = resolve_cluster_or_gpu(None, None, self._workers)
        return "Predictions assume an idle core for each process."

    def test(self, family: str, strategy: str, folder: Path) -> FamilyResult:
        result = FamilyResult(family=family, strategy=strategy, outcome="not checked")
        if self._workers == 1 and family not in _FAMILIES_FOR_ONE_WORKER:
            return replace(result, reason="this needs at least two workers")
        phase = "training"
        try:
            first = self._train(strategy, folder, _RESUME_STEP)
            phase = "resuming"
            resumed = self._train(strategy, folder, STEPS)
            result = self._judge(result, first, resumed)
        except PreemptedError:
            raise
        except ConfigurationError as error:  # nothing was trained, as without a shared folder
            return replace(result, reason=f"{phase} did not start: {error}", details=traceback.format_exc())
        except Exception as error:
            return replace(result, outcome="failed", reason=f"{phase} failed: {error}", details=traceback.format_exc())
        return replace(result, step_time=resumed.timing.step_time, predicted_step_time=self._predict(strategy))

    def _num_workers_for(self, strategy: str) -> int:
        if current_launch().is_launched:  # a server takes one of its processes
            return min(self._workers, default_num_workers("real", self._device, strategy))
        return self._workers

    def _train(self, strategy: str, folder: Path, steps: int) -> RunResult:
        return train(
            self._task,
            strategy=strategy,
            steps=steps,
            workers=self._num_workers_for(strategy),
            batch=self._batch,
            device=self._device,
            out=folder,
            resume=steps > _RESUME_STEP,
            evaluate=False,
            timeout=_TIMEOUT,
            progress=False,
        )

    def _judge(self, result: FamilyResult, first: RunResult, resumed: RunResult) -> FamilyResult:
        losses = resumed.quality.losses | first.quality.losses
        errors = []
        for step, expected in enumerate(self._plain_loop.losses, start=1):
            errors.append(abs(losses.get(step, torch.inf) - expected) / expected)
        weight_error = self._plain_loop.weight_error(_flat_weights(resumed.model))
        result = replace(result, outcome="failed", loss_error=max(errors), weight_error=weight_error)
        for step, error in enumerate(errors, start=1):
            if not error <= _TOLERANCE:
                when = "before" if step <= _RESUME_STEP else "after"
                expected = self._plain_loop.losses[step - 1]
                return replace(
                    result, reason=f"the loss of step {step}, {when} resuming, is {losses.get(step)}, not {expected}"
                )
        if resumed.resumed_from != _RESUME_STEP:
            return replace(result, reason=f"the second run did not resume from step {_RESUME_STEP}")
        if not weight_error <= _TOLERANCE:
            return replace(result, reason="the losses are right, but the saved model has other weights")
        return replace(result, outcome="passed")

    def _predict(self, strategy: str) -> float | None:
        if self._cluster is None or current_launch().rank != 0:
            return None
        try:
            run = Run(
                task=self._task,
                cluster=self._cluster,
                strategy=strategy,
                workers=self._num_workers_for(strategy),
                batch=self._batch,
                compute=self._compute,
            )
            spec = run.to_spec()
            self._compute = spec.compute_model  # a CPU is measured only once
            return predict_one(spec, simulated=False).step_time
        except GeartrainError as error:
            logger.info("No prediction for %s: %s", strategy, error)
            return None


def _dataset(tokens: Tensor) -> TensorDataset:
    return TensorDataset(tokens, (7 * tokens + 1) % _VOCAB_SIZE)


def _loss(model: nn.Module, batch: Any) -> Tensor:
    inputs, targets = batch
    if inputs.is_cuda:  # in a worker's process; some containers turn on TF32, which would exceed the tolerance
        torch.set_float32_matmul_precision("highest")
    return nn.functional.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())


def _make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    # Unlike Adam, SGD shows a wrong scale of the gradient. Its momentum shows a state that a checkpoint has lost.
    return torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)


def _flat_weights(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()
