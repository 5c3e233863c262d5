"""The model of a run: the mean of its replicas, buffers included, whenever it is evaluated or saved.

Taking the mean changes neither the training nor its times. Real workers pause for it. Simulated ones leave their
weights at a `Meeting` and train on, and the last to arrive evaluates: waiting would align workers that drift apart.
For asynchronous workers, see `SnapshotEvaluator`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.checkpoint.barrier import CheckpointBarrier
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.common.metric_names import summarize_metrics
from geartrain.core.context import Context
from geartrain.core.elastic import ElasticNode
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.model.local_shards import as_dtensor_like, is_dtensor, local_tensor
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.protocols import AveragesInBackground
from geartrain.core.strategy import Strategy
from geartrain.core.task.batch import Batches
from geartrain.core.task.client_batches import ClientBatches
from geartrain.core.task.clients import ClientData
from geartrain.core.task.definition import Task, held_out_sources
from geartrain.core.task.evaluation import evaluate_client, evaluate_metrics
from geartrain.core.task.optimizer_mode import has_eval_mode
from geartrain.core.task_worker import TaskWorker
from geartrain.core.training_step import HookedWorker
from geartrain.core.worker import Service, Worker
from geartrain.trainer.loop.moving_average import MovingAverage

Metrics = dict[str, float]


@dataclass(frozen=True)
class Replica:
    """One worker's part in a mean.

    Attributes:
        tensors: Its values, by `_shard_key`.
        weight: 0 if its model is out of date, because it takes no part in the current round.
        client: The client on whose held-out data to evaluate it, if any.
    """

    tensors: Mapping[str, Tensor]
    weight: float
    client: int | None = None


class RunModel:
    """One worker's part in evaluating and saving the mean of the replicas. All workers make the same calls.

    Attributes:
        replica_metrics: See `RunResult.quality.replica_metrics`. Each step is known to at least one worker.
        client_metrics: What the run's model scores on each client's held-out data.
        own_model_metrics: The same for the final replicas that belong to a client, if they differ.
    """

    def __init__(
        self,
        ctx: Context,
        strategy: Strategy,
        task: Task,
        worker: Worker,
        average: MovingAverage,
        batches: Batches,
        *,
        averages: bool,
    ) -> None:
        self._batches = batches
        self._ctx = ctx
        self._task = task
        self._worker = worker
        self._average = average
        self.replica_metrics: dict[int, dict[str, Metrics]] = {}
        self.client_metrics: dict[int, Metrics] = {}
        self.own_model_metrics: dict[int, Metrics] = {}
        self._mean: dict[str, Tensor] = {}  # of the evaluation that is prepared
        self._job_mean: dict[str, Tensor] = {}  # over the nodes of an elastic job, until the next step
        self._num_meetings = 0
        self._barrier: CheckpointBarrier | None = None
        self._group: dist.ProcessGroup | None = None

        # Other workers assemble the model in a way of their own.
        can_replace_weights = worker.holds_whole_model or worker.evaluates_averaged_weights
        self._parameter_names: set[str] = set()
        self._names: set[str] = set()  # of the tensors that may differ between replicas
        has_replicas = strategy.data_shard(0, ctx.num_workers)[1] > 1 and not ctx.uses_meta_tensors
        if averages and can_replace_weights and has_replicas:
            updates_alone = isinstance(worker, TaskWorker) and not worker.step_hooks.has_one_model
            if updates_alone or ctx.roster is not None or strategy.effect in ("local", "gossip"):
                self._parameter_names = _trained_names(worker.model)
            self._names = self._parameter_names | _buffer_names(worker.model)

    @property
    def last_worker_evaluates(self) -> bool:
        """Whether a periodic evaluation falls to the last worker that reaches it, and not to the leader."""
        return bool(self._names) and self._worker.holds_whole_model and self._ctx.control_plane.shares_memory

    def prepare_periodic_evaluation(self, steps: int, *, compares_replicas: bool) -> bool:
        """Prepare the evaluation after `steps` steps, and return whether this worker may enter `evaluation_model`."""
        if not self.last_worker_evaluates:
            control_plane = self._ctx.control_plane
            if self._names and control_plane.has_virtual_clock and not control_plane.shares_memory:
                self._worker.pause()  # these simulated workers wait for each other, as real ones do
            if compares_replicas and self._can_compare:
                self._compare_real_replicas(steps)
            self.prepare_evaluation()
            return True
        with untimed():
            replicas = self._leave_replica()
        if replicas is None:
            return False
        self.prepare_mean(steps, replicas, compares_replicas=compares_replicas)
        return True

    def prepare_mean(self, steps: int, replicas: Sequence[Replica], *, compares_replicas: bool) -> None:
        """Let this worker alone enter `evaluation_model`, with the mean of simulated `replicas` after `steps` steps."""
        with untimed():
            if compares_replicas:
                self._compare_simulated_replicas(steps, replicas)
            self._mean = self._by_name(_weighted_mean(replicas), self._worker.averaged_state_dict())

    def current_replica(self) -> Replica:
        """Return this worker's replica, for other simulated workers to read until its next step ends."""
        worker = self._worker
        if not self._names:
            return Replica({}, 1.0)
        with untimed():
            replica = self._replica(worker.averaged_state_dict())
            live = {}
            if isinstance(worker, AveragesInBackground) and not worker.averaged_weights:
                live = worker.live_weights()
            # Copies, because a simulated step changes the model before its virtual time has passed.
            copies = {name: tensor.clone() for name, tensor in replica.tensors.items() if name not in live}
        return replace(replica, tensors=copies | live)

    def prepare_evaluation(self) -> None:
        """Wait for the other workers, so that the leader can enter `evaluation_model`."""
        if self._worker.holds_whole_model:
            self._mean = self._mean_of_models()
        else:
            with self.as_averaged_weights():
                self._worker.prepare_evaluation()

    def use_job_buffers(self, node: ElasticNode) -> bool:
        """Use the job's buffers until `forget_job_mean`. Return False if this node has dropped out.

        They are the main node's, or with local data the mean of all nodes'.
        """
        names = _buffer_names(self._worker.model)
        state = self._worker.averaged_state_dict()
        own = {name: local_tensor(value) for name, value in state.items() if name in names and _can_average(value)}
        mean = node.average(own, only_main=not self._task.local_data)
        if mean is None:
            return False
        self._job_mean = {name: as_dtensor_like(tensor, state[name]) for name, tensor in mean.items()}
        return True

    @torch.no_grad()
    def use_shared_weights(self, load: Callable[[], bool]) -> bool:
        """Use the weights of `StepHooks.load_shared_weights` until `forget_job_mean`. Return whether there are any."""
        names = _trained_names(self._worker.model)
        state = {name: value for name, value in self._worker.model_state_dict().items() if name in names}
        shards = {local_tensor(value).data_ptr(): local_tensor(value) for value in state.values()}  # some are tied
        copies = {address: shard.clone() for address, shard in shards.items()}
        if not load():
            return False
        for address, shard in shards.items():
            shared = shard.clone()
            shard.copy_(copies[address])
            copies[address] = shared
        for name, value in state.items():
            self._job_mean[name] = as_dtensor_like(copies[local_tensor(value).data_ptr()], value)
        return True

    def forget_job_mean(self) -> None:
        """Call before the weights change."""
        self._job_mean = {}

    def wait_for_evaluations(self) -> None:
        """Wait until no worker has a periodic evaluation left to do."""
        if self.last_worker_evaluates:
            self._ctx.control_plane.meeting("end").wait(None, len)

    @contextmanager
    def evaluation_model(self) -> Iterator[nn.Module]:
        """Provide the run's model, once for each prepared evaluation."""
        mean = self._mean
        self._mean = {}
        with self._own_model() as model, _replaced_tensors(model, mean):
            yield model

    @contextmanager
    def _own_model(self) -> Iterator[nn.Module]:
        # Other workers got these weights from `as_averaged_weights`.
        weights = self._worker.eval_mode_weights() if self._worker.holds_whole_model else {}
        with self._average.evaluation_model() as model, _replaced_tensors(model, weights):
            yield model

    @contextmanager
    def as_averaged_weights(self) -> Iterator[None]:
        """Wait for the other workers, and put the mean into `Worker.averaged_weights`."""
        own = self._worker.averaged_weights
        self._worker.averaged_weights = {**self._worker.eval_mode_weights(), **own, **self._mean_of_models()}
        try:
            yield
        finally:
            self._worker.averaged_weights = own

    def with_mean(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return a worker's `state` for a checkpoint, with the run's model. "replica" holds what that replaces."""
        result = dict(state)
        for entry in ("model", "ema"):
            own = state.get(entry)
            if not isinstance(own, Mapping):
                continue
            mean = self._mean_of(own)
            for name, tensor in self._job_mean.items():
                evaluated_entry = "ema" if name in state.get("ema", ()) else "model"
                if entry == evaluated_entry and name in own:
                    mean[name] = tensor
            if mean:
                result[entry] = {**own, **mean}
                result.setdefault("replica", {})[entry] = {name: local_tensor(own[name]) for name in mean}
        return result

    def _mean_of_models(self) -> dict[str, Tensor]:
        if not self._names:
            return dict(self._job_mean)
        with untimed():
            return {**self._mean_of(self._worker.averaged_state_dict()), **self._job_mean}

    def _mean_of(self, state: Mapping[str, Any]) -> dict[str, Tensor]:
        """Wait for the other workers, and return the mean of those entries of a state dict that differ among them."""
        if not self._names:
            return {}
        with untimed():
            replica = self._replica(state)
            if not self._ctx.control_plane.shares_memory:
                return self._by_name(self._all_reduce(replica), state)
            self._num_meetings += 1
            meeting = self._ctx.control_plane.meeting(f"mean {self._num_meetings}")
            return self._by_name(meeting.wait(replica, _weighted_mean), state)

    # --- the replicas' own metrics ---

    @property
    def _can_compare(self) -> bool:
        return bool(self._parameter_names) and self._worker.holds_whole_model

    def compare_final_replicas(self, steps: int) -> None:
        """Evaluate each replica by itself if their parameters differ. Call before the strategy merges them."""
        if not self._can_compare:
            return
        self._worker.apply_pending_updates()
        client = None
        if isinstance(self._batches, ClientBatches) and not self._ctx.changes_clients:
            client = self._batches.client
        if not self._ctx.control_plane.shares_memory:
            self._worker.pause()
            self._compare_real_replicas(steps, client)
            return
        with untimed():
            replicas = self._leave_replica(client)
            if replicas is not None:
                self._compare_simulated_replicas(steps, replicas)

    def _compare_simulated_replicas(self, steps: int, replicas: Sequence[Replica]) -> None:
        replicas = [replica for replica in replicas if replica.weight]
        if self._parameter_names.isdisjoint(_differing_keys(replicas)):
            return
        scores = []
        held_out = self._held_out([replica.client for replica in replicas if replica.client is not None])
        for replica in replicas:
            with self._average.evaluation_model() as model, _replaced_tensors(model, replica.tensors):
                scores.append(evaluate_metrics(self._task, model))
                if replica.client in held_out:
                    data = held_out[replica.client]
                    self.own_model_metrics[replica.client] = evaluate_client(self._task, model, data)
        self._summarize(steps, scores)

    @untimed()
    def _compare_real_replicas(self, steps: int, client: int | None = None) -> None:
        replica = self._replica(self._worker.averaged_state_dict())
        differing, _ = self._compare_checksums(replica if replica.weight else replace(replica, tensors={}))
        if self._parameter_names.isdisjoint(differing):
            return
        score = None
        if replica.weight:
            with self._own_model() as model:
                score = evaluate_metrics(self._task, model)
                for own, data in self._held_out([] if client is None else [client]).items():
                    self.own_model_metrics[own] = evaluate_client(self._task, model, data)
        self._summarize(steps, [score for score in self._all_gather(score) if score is not None])

    def _held_out(self, clients: Sequence[int]) -> dict[int, ClientData]:
        if not clients or not isinstance(self._batches, ClientBatches):
            return {}
        return dict(self._batches.clients.held_out(clients, *held_out_sources(self._task)))

    def evaluate_clients(self, model: nn.Module) -> None:
        """Evaluate the run's `model` on the held-out data of each client. Only one worker calls this."""
        if isinstance(self._batches, ClientBatches):
            clients = self._batches.clients
            for client, data in clients.held_out(range(clients.count), *held_out_sources(self._task)):
                self.client_metrics[client] = evaluate_client(self._task, model, data)

    def _summarize(self, steps: int, scores: Sequence[Metrics]) -> None:
        summary = summarize_metrics(scores, self._task.lower_is_better)
        if summary:
            self.replica_metrics[steps] = summary

    # --- collecting the replicas ---

    def _replica(self, state: Mapping[str, Any]) -> Replica:
        tensors = {}
        for name, value in state.items():
            if name in self._names and _can_average(value):
                tensors[_shard_key(name, value)] = local_tensor(value)
        roster = self._ctx.roster
        is_current = roster is None or roster.is_member
        return Replica(tensors, self._worker.replica_weight if is_current else 0.0)

    def _by_name(self, mean: Mapping[str, Tensor], state: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return this worker's shards of `mean`, in the form of those in `state`."""
        result = {}
        for name, value in state.items():
            key = _shard_key(name, value)
            if key in mean:
                result[name] = as_dtensor_like(mean[key].to(local_tensor(value)), value)
        return result

    def _leave_replica(self, client: int | None = None) -> list[Replica] | None:
        """Leave a copy of this worker's replica without waiting. The last worker gets those of all."""
        self._num_meetings += 1
        meeting = self._ctx.control_plane.meeting(f"evaluation {self._num_meetings}")
        replica = self._replica(self._worker.averaged_state_dict())
        earlier = meeting.first_value.tensors if meeting.first_value else {}
        copies = {}
        for key, tensor in replica.tensors.items():
            if key in earlier and torch.equal(earlier[key], tensor):  # most replicas are equal at the end of a round
                copies[key] = earlier[key]
            else:
                copies[key] = tensor.clone()
        return meeting.leave(replace(replica, tensors=copies, client=client))

    def _all_gather(self, value: Any) -> list[Any]:
        self._barrier = self._barrier or CheckpointBarrier(self._ctx)
        self._num_meetings += 1
        return list(self._barrier.arrive_and_wait("replicas compared", self._num_meetings, value).values())

    def _compare_checksums(self, replica: Replica) -> tuple[dict[str, list[int]], dict[str, float]]:
        """Return the shapes of the shards that differ between real workers, and the total weight of each."""
        own = {key: (tensor_checksum(tensor), tensor.shape) for key, tensor in replica.tensors.items()}
        first_checksums: dict[str, str] = {}
        shapes = {}
        totals: dict[str, float] = {}
        for weight, shards in self._all_gather((replica.weight, own)):
            for key, (checksum, shape) in shards.items():
                totals[key] = totals.get(key, 0.0) + weight
                if first_checksums.setdefault(key, checksum) != checksum:
                    shapes[key] = shape
        return shapes, totals

    def _all_reduce(self, replica: Replica) -> dict[str, Tensor]:
        """Like `_weighted_mean`, between processes. Only the shards that differ are sent."""
        shapes, totals = self._compare_checksums(replica)
        if shapes and self._group is None:
            # The strategy may have collectives in flight, and another group of NCCL would have to wait for them.
            self._group = self._ctx.group(range(self._ctx.num_workers), gloo=True)
        mean = {}
        for key, shape in shapes.items():
            total = torch.zeros(shape, dtype=torch.float64, device="cpu")
            tensor = replica.tensors.get(key)
            if tensor is not None and replica.weight:
                total.add_(tensor.cpu(), alpha=replica.weight)
            dist.all_reduce(total, group=self._group)
            if tensor is not None and totals[key]:
                mean[key] = total.div_(totals[key]).to(tensor.dtype)
        return mean


def check_eval_mode(strategy: Strategy, participant: Worker | Service, optimizers: Sequence[OptimizerStep]) -> None:
    """Raise `StrategyError` if one of a rank's optimizers has an evaluation mode that the run's model would miss."""
    supported = None
    if isinstance(participant, HookedWorker):
        optimizers = [*optimizers, participant.optimizer_step]
        if participant.holds_whole_model or participant.evaluates_averaged_weights:
            supported = participant.optimizer_step
    for optimizer in optimizers:
        if optimizer is not supported and has_eval_mode(optimizer.optimizer):
            raise StrategyError(
                f"{strategy.name} cannot evaluate the weights that {type(optimizer.optimizer).__name__}.eval() gives.\n"
                "  use ddp, fsdp or local_sgd, or an optimizer without an evaluation mode"
            )


def _trained_names(model: nn.Module) -> set[str]:
    return {name for name, parameter in model.named_parameters(remove_duplicate=False) if parameter.requires_grad}


def _buffer_names(model: nn.Module) -> set[str]:
    """Return the buffers that are saved with the model and can be averaged. Counters cannot."""
    names = {name for name, buffer in model.named_buffers(remove_duplicate=False) if _can_average(buffer)}
    return names.intersection(model.state_dict()) if names else names


def _can_average(value: Any) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point() and value.layout == torch.strided


def _shard_key(name: str, value: Any) -> str:
    """Return a key that is equal on the workers that hold the same part of a tensor."""
    if not is_dtensor(value):
        return name
    coordinates = zip(value.device_mesh.get_coordinate(), value.placements, strict=True)
    return f"{name} {[index for index, placement in coordinates if not placement.is_replicate()]}"


def _differing_keys(replicas: Sequence[Replica]) -> set[str]:
    first: dict[str, Tensor] = {}
    differing = set()
    for replica in replicas:
        for key, tensor in replica.tensors.items():
            other = first.setdefault(key, tensor)
            if key not in differing and other is not tensor and not torch.equal(other, tensor):
                differing.add(key)
    return differing


def _weighted_mean(replicas: Sequence[Replica]) -> dict[str, Tensor]:
    """Return the mean of each shard that differs. In float64, the mean of equal values is that value."""
    mean = {}
    for key in _differing_keys(replicas):
        holders = [replica for replica in replicas if key in replica.tensors and replica.weight]
        if holders:
            total = torch.zeros(holders[0].tensors[key].shape, dtype=torch.float64, device="cpu")
            for replica in holders:
                total.add_(replica.tensors[key].cpu(), alpha=replica.weight)
            mean[key] = total.div_(sum(replica.weight for replica in holders)).to(holders[0].tensors[key].dtype)
    return mean


@contextmanager
def _replaced_tensors(model: nn.Module, tensors: Mapping[str, Tensor]) -> Iterator[None]:
    """Give `model` other tensors. Its own keep their values, since a strategy may be sending them in the background."""
    originals = []
    for name, tensor in tensors.items():
        path, _, attribute = name.rpartition(".")
        module = model.get_submodule(path)
        original = getattr(module, attribute)
        originals.append((module, attribute, original))
        setattr(module, attribute, nn.Parameter(tensor) if isinstance(original, nn.Parameter) else tensor)
    try:
        yield
    finally:
        for module, attribute, original in reversed(originals):  # a shared module has several names
            setattr(module, attribute, original)
