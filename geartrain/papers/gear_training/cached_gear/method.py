"""Gear training with a cache: an encoder's outputs are reused for recurring items, and their gradients accumulated.

The strategy `CachedGear` has the settings, and `CachedGearWorker` trains the encoder, the head, or both. `cache.py`
decides which items to encode and to backpropagate, and `cost.py` predicts a step. The file ends with the check that a
model can be trained this way.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, compress
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import all_gather_single
from geartrain.papers.gear_training.cached_gear.cache import ItemCache, ItemsToEncode
from geartrain.papers.gear_training.cached_gear.cost import CachedGearCost, ItemsPerStep, expected_items
from geartrain.papers.gear_training.method import Gear
from geartrain.papers.gear_training.task import ITEM_ENCODER_TASKS, ItemEncoderTask
from geartrain.papers.gear_training.workload import ItemWorkload
from geartrain.papers.shared.uneven_pipeline.gradient_sync import LossSums, ReplicatedParameters
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.training.checksum import tensor_checksum
from geartrain.training.core.initial_sync import check_same_weights
from geartrain.training.core.optimizer_step import OptimizerStep
from geartrain.training.core.strategy import Requirements, Roles, Strategy
from geartrain.training.core.strategy_options import Count
from geartrain.training.core.task_backward import TaskBackward
from geartrain.training.shares import shard_range
from geartrain.training.side_effects import override_attributes
from geartrain.training.strategy_api import Batch, Batches, Context, StepResult, Task, Worker
from geartrain.training.task.dry_run import is_batch_norm
from geartrain.training.task.evaluation import isolated_evaluation
from geartrain.training.task.loss import BatchLoss
from geartrain.training.task.rng import fork_rng
from geartrain.tuning.conformance.claims import Claims, Equivalence
from geartrain.tuning.search_space import SearchSpace

_WORKERS_PER_HEAD_WORKER = 4

_NO_LOOKUP = -1
"""Sent instead of a number of ids by a worker that is not in a forward pass."""

_NOTABLE_DROPPED_SHARE = 0.5
"""Every run drops the gradients that are pending at its end. The user is told if they are more than this share."""

_TRIAL_BATCH_SIZE = 2  # batch norm needs more than one
_NUM_TRIAL_ITEMS = 8
_ROUNDING_TOLERANCE = 0.001
_HALF_PRECISION_TOLERANCE = 0.05


@dataclass(frozen=True, kw_only=True)
class CachedGear(Strategy):
    """Reuses an expensive encoder's output for recurring items, and backpropagates an item only every few uses.

        head workers      name the items of their samples
        encoder workers   encode the items that are due, because they have now been used `accumulate` times,
                          and those whose encoding is missing or `ttl` steps old
        head workers      loss from the cached encodings;  backward;  add to each item's gradient;  optimizer step
        encoder workers   backward for the due items, with their summed gradients;  optimizer step

    Differs from the paper: only its abstract could be read, which says that the parts of a model are trained separately
    at different speeds. The cache is a recollection of its design that we could not verify. The details are ours.

    Args:
        ttl: steps for which an encoding is used (its time to live); 1: only in the step that computed it.
        accumulate: uses of an item whose gradients are summed for one backward pass of the encoder; none: the encoder
            is frozen, and encodes each item once, in eval mode.
        encoder_workers: workers that run the encoder; the others run the head. none: all but a quarter, and at least
            one for the head. A single worker runs both.

    Costs, per step: all workers receive the batch's item ids, and each head worker every new encoding. Each head worker
    sends one gradient per due item. Both groups all-reduce their own gradients. For an evaluation, the encoder's
    trained weights go to the first worker, within that step. Predictions count how often the task's items recur, and
    give the mean step with a warm cache.

    Use it for a `geartrain.ItemEncoderTask` whose encoder takes most of the time, and whose items recur often. It
    trades some quality for that time, so compare it with `ddp`. The two groups mostly take turns.

    Example:
        >>> str(CachedGear(ttl=100, accumulate=16))
        'cached_gear:ttl=100,accumulate=16'
    """

    name = "cached_gear"
    summary = "an encoder's outputs are cached for recurring items, and their gradients summed"
    paper = replace(Gear.paper, section="abstract; the cache is from memory, and not verified against the paper")
    effect = "asynchronous"
    task_kind = ITEM_ENCODER_TASKS
    requirements = Requirements(data_dependent=True)
    needs_dense_gradients = True
    optimizer_split_granularity = "tensor"
    attach_unsupported_reason = "each worker trains only the encoder or the head, but a training loop trains both"
    splits_model = True

    ttl: Count = 50
    accumulate: Count | None = 8
    encoder_workers: Count | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.accumulate is None and self.ttl != CachedGear.ttl:
            raise StrategyError("cached_gear: the encodings of a frozen encoder never expire; leave out ttl")

    @property
    def freezes_weights(self) -> bool:
        return self.accumulate is None

    def count_head_workers(self, num_workers: int) -> int:
        """Return how many of the workers train the head."""
        if self.encoder_workers is None:
            return max(1, num_workers // _WORKERS_PER_HEAD_WORKER)
        if self.encoder_workers >= num_workers:
            raise StrategyError(
                f"cached_gear: encoder_workers={self.encoder_workers} leaves none of the {num_workers} workers for the "
                "head; give more workers, or fewer for the encoder"
            )
        return num_workers - self.encoder_workers

    def roles(self, num_workers: int) -> Roles:
        self.count_head_workers(num_workers)  # raises if the options do not fit the number of workers
        return Roles()

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        num_head_workers = self.count_head_workers(num_workers)
        return rank % num_head_workers, num_head_workers

    def check_task(self, task: Task, num_workers: int) -> None:
        if task.autocast == torch.float16:
            raise StrategyError("cached_gear cannot sum gradients of different float16 loss scales; use bfloat16")
        super().check_task(task, num_workers)
        check_encoder_is_separable(task)

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        encoder = task.unwrap(ItemEncoderTask).find_encoder(task.build_model(0))
        is_trained = self.accumulate is not None and any(parameter.requires_grad for parameter in encoder.parameters())
        if is_trained and any(is_batch_norm(module) and module.training for module in encoder.modules()):
            return ("the encoder's batch norm sees only the items that a worker encodes at once, which may be one",)
        return ()

    def bind(self, ctx: Context, task: Task) -> Worker:
        return CachedGearWorker(
            ctx, task, ItemCache(self.ttl, self.accumulate), self.count_head_workers(ctx.num_workers)
        )


@describes(CachedGear)
class CachedGearCostModel(CostModel):
    """The cost of a step of `cached_gear`."""

    strategy: CachedGear

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        if not isinstance(workload, ItemWorkload):
            raise StrategyError(
                f"cached_gear cannot predict {workload.name}, in which no encoder is called with item ids.\n"
                "  give an ItemEncoderTask whose encoder is a geartrain.ItemEncoder"
            )
        items = ItemsPerStep(due=0.0, expired=0.0)
        if strategy.accumulate is not None and workload.encoder is not None:
            items = expected_items(workload.popularity, batch, strategy.ttl, strategy.accumulate)
        num_head_workers = strategy.count_head_workers(placement.num_workers)
        cost = CachedGearCost(workload, placement, batch, compute_model, items, num_head_workers).step_cost()
        note = (
            f"with a warm cache, a step encodes {items.due + items.expired:.1f} of its "
            f"{workload.popularity.distinct_items(batch):.1f} distinct items, and backpropagates {items.due:.1f}; "
            f"filling the cache encodes about {sum(workload.popularity.num_items):,.0f}"
        )
        return replace(cost, notes=(note,))


@describes(CachedGear)
class CachedGearSearchSpace(SearchSpace):
    """What the searches try for `cached_gear`."""

    options = {"ttl": (10, 50, 200), "accumulate": (2, 8, 32)}


@describes(CachedGear)
class CachedGearClaims(Claims):
    """The results that `cached_gear` must reproduce."""

    strategy: CachedGear
    matches_single_process = False

    def equivalences(self) -> tuple[Equivalence, ...]:
        uncached = replace(self.strategy, ttl=1, accumulate=1)
        return (Equivalence(uncached, "close", DDP(), tolerance=1e-5),)


class CachedGearWorker(Worker):
    """Trains the head or the encoder of a model, or both if it is the only worker.

    The first ranks train the head, and the others the encoder. Each call of the encoder in a head worker's forward pass
    is a round in which all workers take part: they share the ids, and the encoder workers send the encodings that the
    cache lacks. Rounds continue until every head worker has its loss, so head workers may call the encoder a different
    number of times. All messages are collectives, which NCCL can carry.

    Every worker builds the whole model, but the part that it does not train is out of date. `send_weights` completes
    the model of the first worker, which evaluates.
    """

    def __init__(self, ctx: Context, task: Task, cache: ItemCache, num_head_workers: int) -> None:
        self._ctx = ctx
        self._task = task
        self._cache = cache
        self._head_ranks = range(num_head_workers)
        self._encoder_ranks = range(num_head_workers, ctx.num_workers) or self._head_ranks
        self._runs_head = ctx.rank in self._head_ranks
        self._runs_encoder = ctx.rank in self._encoder_ranks

        self.model = task.build_model(ctx.seed).to(ctx.device)
        check_same_weights(nn.ParameterList(self.model.parameters()), ctx)  # buffers may hold all items' features
        self._encoder = task.unwrap(ItemEncoderTask).find_encoder(self.model)
        self._encode: Callable[[Tensor], Tensor] = self._encoder.forward
        self._no_encodings: Tensor | None = None
        self._work = _StepWork([])

        in_encoder = set(self._encoder.parameters())
        trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        head_parameters = [parameter for parameter in trained if parameter not in in_encoder]
        encoder_parameters = [parameter for parameter in trained if parameter in in_encoder]
        if not encoder_parameters:
            cache.freeze()
        if cache.is_frozen:
            self._encoder.eval()  # otherwise each item would keep one dropout mask for the whole run
        self._head_replicas = ReplicatedParameters(ctx, head_parameters, self._head_ranks)
        self._encoder_replicas = ReplicatedParameters(ctx, encoder_parameters, self._encoder_ranks)
        self._backward = TaskBackward(task, self.model, ctx.group(self._head_ranks))

        # The gradient norm is summed over all workers, so only the first of each group counts its parameters.
        is_first_replica = ctx.rank in (self._head_ranks[0], self._encoder_ranks[0])
        norm_exclude = () if is_first_replica else trained
        self._optimizer = OptimizerStep(task, self.model, norm_group=ctx.workers, norm_exclude=norm_exclude)
        own_parameters = []
        if self._runs_head:
            own_parameters += head_parameters
        if self._runs_encoder:
            own_parameters += encoder_parameters
        self._optimizer.replace_parameters({parameter: [parameter] for parameter in own_parameters})
        own = set(own_parameters)
        self._other_parameters = {name: value for name, value in self.model.named_parameters() if value not in own}

        self._weights_group = ctx.group((0, self._encoder_ranks[0])) if ctx.num_workers > 1 else None
        self._has_sent_weights = False
        self._trained_in_encoder = [] if cache.is_frozen else encoder_parameters
        self._initial_checksums: list[str | None] = []
        if ctx.rank == self._encoder_ranks[0] and ctx.rank != 0:
            with untimed():
                self._initial_checksums = [tensor_checksum(buffer) for buffer in self._encoder_buffers()]

    @property
    def nonfinite_flag_param(self) -> Tensor:
        return torch.zeros(1)  # the head worker that finds such a loss raises, and the engine ends the others

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take()  # also on encoder workers, so that all save the same position in the data
        self._has_sent_weights = False
        self._work = _StepWork([[] for _ in self._encoder_ranks])
        loss = None
        if self._runs_head:
            batch = batch.to(self._ctx.device)
            with override_attributes(self._encoder, {"forward": self._look_up}):
                loss = self._task.compute_loss(self.model, batch)
        while self._run_round(None):
            pass

        if loss is not None:
            self._backward_head(loss, batch)
        if self._work.num_due > 0:
            self._backward_encoder()
        _reject_gradients(self._other_parameters)  # the trial step misses a use in only some steps
        if self._runs_head:  # only now, so that it overlaps the encoder's backward pass
            self._head_replicas.all_reduce_gradients(LossSums())
        self._optimizer.step()
        self._optimizer.zero_grad()
        self._cache.end_step()

        values = {"items_encoded": float(self._work.num_encoded), "items_backpropagated": float(self._work.num_due)}
        if loss is None:
            return StepResult(None, 0, values=values)
        return StepResult(loss.mean.item(), batch.num_samples, values=values, items=loss.items)

    def finish(self) -> None:
        dropped = self._cache.pending_share()
        if dropped > _NOTABLE_DROPPED_SHARE:
            self.notes = (
                f"{dropped:.0%} of the items' gradients never reached the encoder, because the items recur too rarely; "
                "lower cached_gear's accumulate, or train for longer",
            )

    # --- forward ---

    def _look_up(self, *args: Any, **kwargs: Any) -> Tensor:
        """Stand in for the encoder in the head's forward pass."""
        ids = _item_ids(args, kwargs)
        flat_ids = ids.flatten().to(self._ctx.device, torch.int64)
        if len(flat_ids) == 0:
            return self._encode(ids).detach()
        self._run_round(flat_ids)
        rows = self._cache.rows(flat_ids.tolist(), self._ctx.device)
        encodings = self._cache.read_encodings(rows).requires_grad_()
        self._work.reads.append((rows, encodings))
        # The head may change the result in place, which autograd forbids for a view of a leaf.
        return encodings.clone().view(*ids.shape, *encodings.shape[1:])

    def _run_round(self, own_ids: Tensor | None) -> bool:
        """Bring the encodings of all head workers' ids into their caches. Return False if none had any to look up."""
        ctx = self._ctx
        own_count = torch.tensor([_NO_LOOKUP if own_ids is None else len(own_ids)], device=ctx.device)
        gathered = own_count.new_empty(ctx.num_workers)
        all_gather_single(gathered, own_count, group=ctx.workers)
        counts = gathered.tolist()
        if max(counts) == _NO_LOOKUP:
            return False

        if own_ids is None:
            own_ids = own_count.new_empty(0)
        sent = dict.fromkeys(range(ctx.num_workers), own_ids)
        ids = self._exchange(sent, {rank: max(count, 0) for rank, count in enumerate(counts)}, own_ids)
        plan = self._cache.plan_lookup(ids.tolist())
        if plan.due or plan.expired:
            self._refresh_encodings(plan)
        return True

    def _refresh_encodings(self, plan: ItemsToEncode) -> None:
        """Divide the items among the encoder workers, and store their encodings on all head workers."""
        like = self._empty_encodings((plan.due or plan.expired)[0])
        items = []
        counts = {}
        sent = {}
        for index, rank in enumerate(self._encoder_ranks):
            due = _shard(plan.due, len(self._encoder_ranks), index)
            expired = _shard(plan.expired, len(self._encoder_ranks), index)
            self._work.due_by_worker[index] += due
            items += due + expired
            counts[rank] = len(due) + len(expired)
            if rank == self._ctx.rank:
                due_encodings = self._run_encoder(due, like, keep_graph=True)
                self._work.outputs.append(due_encodings)
                encodings = torch.cat([due_encodings.detach(), self._run_encoder(expired, like, keep_graph=False)])
                sent = dict.fromkeys(self._head_ranks, encodings)
        self._work.num_encoded += len(items)

        received = self._exchange(sent, counts if self._runs_head else {}, like)
        if self._runs_head:
            self._cache.write_encodings(self._cache.rows(items, self._ctx.device), received)

    def _run_encoder(self, items: Sequence[int], like: Tensor, *, keep_graph: bool) -> Tensor:
        if not items:
            return like
        device = self._ctx.device
        with self._ctx.trace.span("encode"), torch.set_grad_enabled(keep_graph), self._task.autocast_context(device):
            return self._encode(torch.tensor(items, device=device))

    def _empty_encodings(self, item: int) -> Tensor:
        """Return encodings of no items. Each worker encodes `item` once to learn their shape and dtype."""
        if self._no_encodings is None:
            device = self._ctx.device
            with isolated_evaluation(self._encoder), self._task.autocast_context(device):
                self._no_encodings = self._encode(torch.tensor([item], device=device))[:0]
        return self._no_encodings

    # --- backward ---

    def _backward_head(self, loss: BatchLoss, batch: Batch) -> None:
        self._backward.count_loss_items(loss, batch)
        with override_attributes(self._encoder, {"forward": _reject_recomputation}):
            self._backward.backward(loss, batch, batch.weight)
        for rows, encodings in self._work.reads:
            if encodings.grad is not None:
                self._cache.add_gradients(rows, encodings.grad)

    def _backward_encoder(self) -> None:
        """Send the gradients of each due item to the worker that holds its graph, and backpropagate their sum."""
        assert self._no_encodings is not None, "due items were encoded in this step"
        like = self._no_encodings.to(torch.promote_types(self._no_encodings.dtype, torch.float32))
        sent = {}
        counts = {}
        for rank, items in zip(self._encoder_ranks, self._work.due_by_worker, strict=True):
            if self._runs_head:
                sent[rank] = self._cache.take_gradients(self._cache.rows(items, self._ctx.device))
            if rank == self._ctx.rank:
                counts = dict.fromkeys(self._head_ranks, len(items))
        received = self._exchange(sent, counts, like)
        if not self._runs_encoder:
            return
        if len(received) > 0:
            outputs = torch.cat(self._work.outputs)
            gradients = received.view(len(self._head_ranks), *outputs.shape).sum(dim=0)
            outputs.backward(gradients.to(outputs.dtype))
        self._encoder_replicas.all_reduce_gradients(LossSums())

    def _exchange(self, sent: dict[int, Tensor], counts: dict[int, int], like: Tensor) -> Tensor:
        """Send `sent[rank]` to each rank, and return the `counts[rank]` rows from each, in the order of the ranks."""
        ranks = range(self._ctx.num_workers)
        parts = [sent.get(rank, like[:0]) for rank in ranks]
        received_sizes = [counts.get(rank, 0) for rank in ranks]
        received = like.new_empty((sum(received_sizes), *like.shape[1:]))
        sent_sizes = [len(part) for part in parts]
        dist.all_to_all_single(received, torch.cat(parts), received_sizes, sent_sizes, group=self._ctx.workers)
        return received

    # --- state ---

    def _owners(self, tensor: Tensor) -> range:
        """Return the ranks that hold the current value of a parameter or buffer."""
        is_in_encoder = any(tensor is other for other in chain(self._encoder.parameters(), self._encoder.buffers()))
        return self._encoder_ranks if is_in_encoder else self._head_ranks

    def model_state_dict(self) -> dict[str, Any]:
        state = {}
        for name, value in self.model.state_dict(keep_vars=True).items():
            if not isinstance(value, Tensor):  # a module's extra state
                state[name] = value
            elif self._ctx.rank in self._owners(value):
                state[name] = value.detach()
        return state

    def _encoder_buffers(self) -> list[Tensor]:
        """Return the encoder's buffers that are saved with the model. A forward pass may replace them."""
        saved = self._encoder.state_dict()
        return [buffer for name, buffer in self._encoder.named_buffers() if name in saved and not buffer.is_sparse]

    def send_weights(self) -> None:
        """Send the first worker what training changes in the encoder. It has built the rest, such as frozen weights."""
        ctx = self._ctx
        sender = self._encoder_ranks[0]
        if self._has_sent_weights or self._weights_group is None or ctx.rank not in (0, sender):
            return
        self._has_sent_weights = True
        buffers = self._encoder_buffers()
        is_changed = torch.zeros(len(buffers), dtype=torch.uint8, device=ctx.device)
        if buffers:
            for index, checksum in enumerate(self._initial_checksums):
                if checksum is None or tensor_checksum(buffers[index]) != checksum:
                    is_changed[index] = 1
                    self._initial_checksums[index] = None  # it must be sent even if it returns to its first value
            dist.broadcast(is_changed, group=self._weights_group, group_src=1)
        for tensor in chain(self._trained_in_encoder, compress(buffers, is_changed.tolist())):
            message = tensor.detach().contiguous()
            dist.broadcast(message, group=self._weights_group, group_src=1)
            if ctx.rank == 0 and not tensor.is_contiguous():
                tensor.detach().copy_(message)

    def prepare_evaluation(self) -> None:
        self.send_weights()

    def state_dict(self) -> dict[str, Any]:
        return {
            "model": self.model_state_dict(),
            "optimizer": self._optimizer.state_dict(),
            "cache": self._cache.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"], strict=False)  # the other group has the rest
        self._optimizer.load_state_dict(state["optimizer"])
        self._cache.load_state_dict(state["cache"], self._ctx.device)


@dataclass
class _StepWork:
    """What the lookups of one step leave for its backward pass.

    Attributes:
        due_by_worker: The due items that each encoder worker has encoded.
        outputs: This encoder worker's encodings of them, with their autograd graphs.
        reads: The cache rows that this head worker has read, with the leaf tensors that receive their gradients.
    """

    due_by_worker: list[list[int]]
    num_encoded: int = 0
    outputs: list[Tensor] = field(default_factory=list)
    reads: list[tuple[Tensor, Tensor]] = field(default_factory=list)

    @property
    def num_due(self) -> int:
        return sum(len(items) for items in self.due_by_worker)


def _shard(items: list[int], num_shards: int, index: int) -> list[int]:
    shard = shard_range(len(items), num_shards, index)
    return items[shard.start : shard.stop]


def _item_ids(args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor:
    """Return the ids of a call of the encoder. Raises `StrategyError` if it has other arguments."""
    arguments = [*args, *kwargs.values()]
    if len(arguments) == 1 and isinstance(arguments[0], Tensor) and arguments[0].dtype in (torch.int32, torch.int64):
        return arguments[0]
    given = ", ".join(str(getattr(argument, "dtype", type(argument).__name__)) for argument in arguments)
    raise StrategyError(
        f"cached_gear needs an encoder whose only argument is an integer tensor of item ids, but it got ({given}).\n"
        "  let the encoder look up or load the items' features itself"
    )


def _reject_recomputation(*args: Any, **kwargs: Any) -> Tensor:
    raise StrategyError(
        "cached_gear cannot call the encoder again during backward; apply activation checkpointing inside the encoder"
    )


def check_encoder_is_separable(task: Task) -> None:
    """Raise `StrategyError` unless the head uses the encoder only by calling it with item ids. Runs a trial step."""
    model = task.build_model(0)
    encoder = task.unwrap(ItemEncoderTask).find_encoder(model)
    encode = encoder.forward
    calls = []

    def encode_detached(*args: Any, **kwargs: Any) -> Tensor:
        ids = _item_ids(args, kwargs)
        calls.append(ids)
        with torch.no_grad():
            encodings = encode(ids)
        is_float_tensor = isinstance(encodings, Tensor) and encodings.is_floating_point()
        if not is_float_tensor or encodings.shape[: ids.dim()] != ids.shape:
            returned = getattr(encodings, "shape", type(encodings).__name__)
            raise StrategyError(
                f"cached_gear needs one floating-point encoding for each id, but for ids of shape {tuple(ids.shape)} "
                f"the encoder returned {returned}.\n  return one tensor of shape (*ids.shape, ...); pool in the head"
            )
        detached: Tensor = encodings.detach().requires_grad_().clone()
        return detached

    with fork_rng(0), torch.enable_grad():
        with override_attributes(encoder, {"forward": encode_detached}):
            loss = task.compute_loss(model, task.example_batch(_TRIAL_BATCH_SIZE))
        if not calls:
            raise StrategyError("the task's loss does not call its encoder, so cached_gear has nothing to cache")
        with override_attributes(encoder, {"forward": _reject_recomputation}):
            loss.mean.backward()
        _reject_gradients(dict(encoder.named_parameters(prefix=task.unwrap(ItemEncoderTask).encoder)))
        with torch.no_grad(), task.autocast_context(torch.device("cpu")):
            for ids in {ids.shape: ids for ids in calls}.values():
                _check_items_are_independent(encoder, ids, uses_autocast=task.autocast is not None)


def _reject_gradients(parameters: dict[str, nn.Parameter]) -> None:
    """Raise `StrategyError` if one of the parameters, which the other group of workers trains, has a gradient."""
    for name, parameter in parameters.items():
        if parameter.grad is not None:
            raise StrategyError(
                f"the parameter {name} is used across the encoder and the head or the loss, which cached_gear trains "
                "on different workers.\n  untie or freeze it, and leave weight decay to the optimizer"
            )


def _check_items_are_independent(encoder: nn.Module, ids: Tensor, *, uses_autocast: bool) -> None:
    """Raise `StrategyError` unless an item has the same encoding alone as in `ids`.

    In training, the encoder gets a flat list of whichever items the cache lacks, and that may be a single one.
    """
    if ids.numel() == 0:
        return
    items = ids.flatten()[:_NUM_TRIAL_ITEMS].long()
    try:
        encoder.forward(items[:1])  # in training mode, where batch norm may refuse it
        with isolated_evaluation(encoder):
            together = encoder.forward(ids)
            is_random = not torch.equal(together, encoder.forward(ids))
            alone = torch.cat([encoder.forward(item) for item in items.split(1)])
    except Exception as error:
        raise StrategyError(
            f"cached_gear may encode one item at a time, but for ids of shape (1,) the encoder raised "
            f"{type(error).__name__}: {error}.\n  accept ids of any shape, and replace batch norm by layer norm"
        ) from error

    together = together.reshape(ids.numel(), *together.shape[ids.dim() :])[: len(items)]
    if alone.shape != together.shape:
        raise StrategyError(
            f"cached_gear needs encodings of one shape, but got {tuple(together.shape[1:])} for ids of shape "
            f"{tuple(ids.shape)}, and another for a single id.\n  return one tensor of shape (*ids.shape, ...)"
        )
    tolerance = _HALF_PRECISION_TOLERANCE if uses_autocast or alone.element_size() < 4 else _ROUNDING_TOLERANCE
    if not is_random and (alone - together).norm() > tolerance * together.norm():
        raise StrategyError(
            "cached_gear stores one encoding for each item, but the encoder's output for an item depends on the other "
            "ids of the call, or on its position.\n  move attention or pooling over items to the head, and mask padding"
        )
