"""What an elastic job must compute, in plain PyTorch. Nothing here imports geartrain.

`ddp` must equal `plain_loop`, whatever has happened to its nodes. With local steps or error feedback, the result
depends on which node had which samples, so `Replay` takes that from the job's trace and repeats the arithmetic.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

NUM_SAMPLES = 480
BATCH = 48
LEARNING_RATE = 0.02
MOMENTUM = 0.5
OUTER_LEARNING_RATE = 0.7  # the defaults of `diloco`
OUTER_MOMENTUM = 0.9
TOLERANCE = 1e-9
WIDTH = 64
LARGE_WIDTH = 256

_FEATURES = 32
_generator = torch.Generator().manual_seed(0)
INPUTS = torch.randn(NUM_SAMPLES, _FEATURES, generator=_generator, dtype=torch.float64)
# The noise keeps the gradients large, so that a lost or repeated sample shows even late in a job.
TARGETS = INPUTS.flip(1) + torch.randn(INPUTS.shape, generator=_generator, dtype=torch.float64)


def build_model(width: int = WIDTH) -> nn.Module:
    model = nn.Sequential(nn.Linear(_FEATURES, width), nn.Linear(width, _FEATURES)).double()
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=width**-0.5, generator=generator)
    return model


def build_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=LEARNING_RATE, momentum=MOMENTUM)


def decay(step: int) -> float:
    return 200 / (200 + step)


def build_scheduler(optimizer: torch.optim.Optimizer) -> torch.optim.lr_scheduler.LRScheduler:
    return torch.optim.lr_scheduler.LambdaLR(optimizer, decay)


def loss(model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
    return (model(batch[0]) - batch[1]).square().mean()


def load_batch(step: int, start: int = 0, stop: int = BATCH) -> tuple[Tensor, Tensor]:
    """Return a range of the global batch that follows `step` completed steps."""
    epoch, offset = divmod(step * BATCH, NUM_SAMPLES)
    rows = np.random.default_rng([0, epoch]).permutation(NUM_SAMPLES)[offset + start : offset + stop]
    return INPUTS[rows], TARGETS[rows]


def checksum(weights: Tensor) -> float:
    """Return the sum of the first weights, which the first worker has even if the model is sharded."""
    return weights.detach().flatten()[:512].sum().item()


@dataclass(frozen=True, kw_only=True)
class TraceEntry:
    """Something that a node has done.

    Attributes:
        kind: It has been launched ("start"), got its share ("work"), seen a "commit", completed a "step", downloaded
            the state ("load"), begun a checkpoint ("save"), or reached a point at which it is "held".
        node, launch: The node's name, and its ID in the job, which changes with each launch.
        time: Seconds on the monotonic clock.
        step, checksum: Its completed steps, and the `checksum` of its weights.
        share: For "work", the start and the end of its range of the global batch.
        round_id, members: For "commit", the round and the launches in it.
    """

    kind: str
    node: str
    launch: str
    time: float
    step: int
    checksum: float
    share: Sequence[int] = ()
    round_id: str = ""
    members: Sequence[str] = ()


@dataclass(frozen=True, kw_only=True)
class Method:
    """A strategy that has a reference, and the width of the model.

    It is `diloco` if it has a period, and otherwise `ddp`. A density selects the top-k codec with error feedback.
    """

    period: int | None = None
    delay: int = 0
    density: float | None = None
    width: int = WIDTH

    def __str__(self) -> str:
        options = []
        if self.period is not None:
            options.append(f"period={self.period}")
        if self.delay:
            options.append(f"delay={self.delay}")
        if self.density is not None:
            options.append(f"codec=top_k,density={self.density}")
        name = "ddp" if self.period is None else "diloco"
        return f"{name}:{','.join(options)}" if options else name


def compare_with_reference(method: Method, trace: Sequence[TraceEntry], final_weights: Tensor) -> float:
    """Return the largest error of the final weights, after checking every node's checksum of every step."""
    if method == Method():
        steps = [entry for entry in trace if entry.kind == "step"]
        weights = plain_loop(max(entry.step for entry in steps))
        for entry in steps:
            _check(entry, checksum(weights[entry.step]))
        expected = weights[steps[-1].step]
    else:
        expected = Replay(method).run(trace)
    error = (final_weights - expected).abs().max().item()
    assert error < TOLERANCE, f"the final weights are off by {error:.1e}"
    return error


def _check(entry: TraceEntry, expected: float) -> None:
    error = abs(entry.checksum - expected)
    assert error < TOLERANCE, f"the weights are off by {error:.1e} at {entry}"


def plain_loop(steps: int) -> dict[int, Tensor]:
    """Train in one process, and return the weights as a vector by the number of completed steps."""
    model = build_model()
    optimizer = build_optimizer(model)
    scheduler = build_scheduler(optimizer)
    weights = {}
    for step in range(steps):
        optimizer.zero_grad()
        loss(model, load_batch(step)).backward()
        optimizer.step()
        scheduler.step()
        weights[step + 1] = parameters_to_vector(model.parameters()).detach()
    return weights


@dataclass(frozen=True)
class _SharedModel:
    weights: Tensor
    momentum: Tensor


@dataclass
class _Update:
    """What a replica has sent after `step`, when it had the weights `snapshot`."""

    step: int
    values: Tensor
    weight: float
    snapshot: Tensor
    is_applied: bool = False


@dataclass
class _Replica:
    """A node's state. `batch_sizes` are those of its steps since it last sent an update."""

    shared: _SharedModel
    weights: Tensor
    momentum: Tensor
    residual: Tensor
    batch_sizes: list[int] = field(default_factory=list)
    update: _Update | None = None


class Replay:
    """Computes the weights of all nodes from the shares and members in a trace."""

    def __init__(self, method: Method) -> None:
        self._method = method
        self._model = build_model(method.width)
        weights = parameters_to_vector(self._model.parameters()).detach()
        self._zeros = torch.zeros_like(weights)
        self._initial = _SharedModel(weights, self._zeros)
        self._replicas: dict[str, _Replica] = {}
        self._checkpoints: dict[tuple[str, int], _Replica] = {}
        self._results: dict[str, tuple[_SharedModel, dict[str, Tensor]]] = {}
        # A step has several shared models if the job was resumed, or a node has finished a round alone.
        self._shared_models: dict[int, list[_SharedModel]] = defaultdict(list, {0: [self._initial]})

    def run(self, trace: Sequence[TraceEntry]) -> Tensor:
        """Return the final weights. Raises `AssertionError` at the first entry whose checksum differs."""
        final = self._initial
        for entry in trace:
            if entry.kind == "start":
                self._replicas[entry.launch] = self._start(entry)
            replica = self._replicas[entry.launch]
            if entry.kind == "work":
                self._train(replica, entry)
            elif entry.kind == "commit":
                self._commit(replica, entry)
                final = replica.shared
            elif entry.kind == "save":
                self._checkpoints[entry.node, entry.step] = copy.deepcopy(replica)
            elif entry.kind == "load":
                self._load(replica, entry)
            elif entry.kind == "step" and replica.update and entry.step == replica.update.step + self._method.delay:
                self._merge(replica)
            if entry.kind in ("start", "load", "step"):
                _check(entry, checksum(replica.weights))
        return final.weights

    def _start(self, entry: TraceEntry) -> _Replica:
        if entry.step == 0:
            return _Replica(self._initial, self._initial.weights, self._zeros, self._zeros)
        return copy.deepcopy(self._checkpoints[entry.node, entry.step])

    def _load(self, replica: _Replica, entry: TraceEntry) -> None:
        period = self._method.period or 1
        candidates = list(self._shared_models[entry.step])  # the final model, if the job has ended during a period
        for step in (entry.step, entry.step - self._method.delay):  # a delayed round may still be open
            candidates += self._shared_models[step - step % period]
        replica.shared = min(candidates, key=lambda shared: abs(checksum(shared.weights) - entry.checksum))
        replica.weights = replica.shared.weights
        replica.residual = self._zeros
        replica.batch_sizes = []
        replica.update = None

    def _train(self, replica: _Replica, entry: TraceEntry) -> None:
        start, stop = entry.share
        replica.batch_sizes.append(stop - start)
        gradient = self._zeros
        if stop > start:
            parameters = list(self._model.parameters())
            vector_to_parameters(replica.weights, parameters)
            batch_loss = loss(self._model, load_batch(entry.step, start, stop))
            gradient = parameters_to_vector(torch.autograd.grad(batch_loss, parameters))
        if self._method.period is None:
            self._send(replica, entry.step + 1, gradient)
            return
        if stop > start:
            replica.momentum = MOMENTUM * replica.momentum + gradient
            replica.weights = replica.weights - LEARNING_RATE * decay(entry.step) * replica.momentum
        if (entry.step + 1) % self._method.period == 0:
            self._send(replica, entry.step + 1, replica.shared.weights - replica.weights)

    def _send(self, replica: _Replica, step: int, values: Tensor) -> None:
        mean_batch_size = sum(replica.batch_sizes) / len(replica.batch_sizes)
        replica.batch_sizes = []
        replica.update = _Update(step, values, mean_batch_size, replica.weights)
        self._shared_models[step].append(self._finish_alone(replica))

    def _commit(self, replica: _Replica, entry: TraceEntry) -> None:
        if entry.round_id not in self._results:
            self._results[entry.round_id] = self._reduce(entry)
        replica.shared, residuals = self._results[entry.round_id]
        replica.residual = residuals[entry.launch]
        replica.update.is_applied = True

    def _reduce(self, entry: TraceEntry) -> tuple[_SharedModel, dict[str, Tensor]]:
        """Return the shared model after a round, and the new residual of each member."""
        members = {launch: self._replicas[launch] for launch in entry.members}
        own = members[entry.launch]
        for member in members.values():
            if member.update is not None and member.update.is_applied:  # the job ends during a delay
                self._merge(member)
            if member.update is None:  # the job ends during a period
                self._send(member, entry.step, member.shared.weights - member.weights)
            difference = (member.shared.weights - own.shared.weights).abs().max()
            assert difference < TOLERANCE, f"the members have different shared models at {entry}"

        total_weight = sum(member.update.weight for member in members.values())
        mean = self._zeros
        residuals = {launch: member.residual for launch, member in members.items()}
        for launch, member in members.items():
            if member.update.weight == 0:
                continue
            sent = member.update.values * (member.update.weight / total_weight)
            if self._method.density is not None and len(members) > 1:
                corrected = sent + member.residual
                largest = corrected.abs().topk(int(self._method.density * len(corrected))).indices
                sent = self._zeros.index_copy(0, largest, corrected[largest])
                residuals[launch] = corrected - sent
            mean = mean + sent
        shared = self._outer_step(own, mean)
        self._shared_models[own.update.step].append(shared)
        return shared, residuals

    def _finish_alone(self, replica: _Replica) -> _SharedModel:
        return self._outer_step(replica, replica.update.values if replica.update.weight else self._zeros)

    def _outer_step(self, replica: _Replica, mean: Tensor) -> _SharedModel:
        if self._method.period is None:
            momentum = MOMENTUM * replica.shared.momentum + mean
            change = LEARNING_RATE * decay(replica.update.step - 1) * momentum
        else:
            momentum = OUTER_MOMENTUM * replica.shared.momentum + mean
            change = OUTER_LEARNING_RATE * (mean + OUTER_MOMENTUM * momentum)  # Nesterov's
        return _SharedModel(replica.shared.weights - change, momentum)

    def _merge(self, replica: _Replica) -> None:
        if not replica.update.is_applied:
            replica.shared = self._finish_alone(replica)
        replica.weights = replica.shared.weights + (replica.weights - replica.update.snapshot)
        replica.update = None
