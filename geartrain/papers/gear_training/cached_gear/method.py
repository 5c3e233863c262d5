"""Gear training with a cache: an encoder's outputs are reused for recurring items, and their gradients accumulated.

The strategy `CachedGear` has the settings, and `CachedGearWorker` trains the encoder, the head, or both. `cache.py`
decides which items to encode and to backpropagate, and `cost.py` predicts a step. `checks.py` finds out whether a
model can be trained this way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import chain, compress
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import all_gather_single
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.model.side_effects import override_attributes
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.options.fields import Count
from geartrain.core.splits import shard_range
from geartrain.core.strategy import Requirements, Roles, Strategy
from geartrain.core.strategy_api import Batch, Batches, Context, StepResult, Task, Worker
from geartrain.core.sync.initial_sync import check_same_weights
from geartrain.core.task.dry_run import is_batch_norm
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.core.task.initial_model import take_initial_model
from geartrain.core.task.loss import BatchLoss
from geartrain.papers.gear_training.cached_gear.cache import ItemCache, ItemsToEncode, gradient_dtype
from geartrain.papers.gear_training.cached_gear.checks import (
    check_encoder_is_separable,
    reject_gradients,
    reject_recomputation,
    require_item_ids,
)
from geartrain.papers.gear_training.cached_gear.cost import CachedGearCost, ItemsPerStep, expected_items
from geartrain.papers.gear_training.cached_gear.encoder_passes import EncoderPasses, EvaluationCache
from geartrain.papers.gear_training.cached_gear.resharding import reshard_worker_state
from geartrain.papers.gear_training.cached_gear.tables import EncodingTable, IntArray
from geartrain.papers.gear_training.method import Gear
from geartrain.papers.gear_training.task import ITEM_ENCODER_TASKS, ItemEncoderTask
from geartrain.papers.gear_training.workload import ItemWorkload
from geartrain.papers.shared.uneven_pipeline.gradient_sync import LossSums, ReplicatedParameters
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.search_space import SearchSpace
from geartrain.strategies import parse
from geartrain.strategies.data_parallel.ddp import DDP

_WORKERS_PER_HEAD_WORKER = 4

_NOTABLE_DROPPED_SHARE = 0.5
"""Every run drops the gradients that are pending at its end. The user is told if they are more than this share."""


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
            is frozen, and encodes each item once, in eval mode. A lookup without a gradient, such as masked padding,
            is not a use.
        encoder_workers: workers that run the encoder; the others run the head. none: a quarter of the workers, and
            at least one, run the head. A single worker runs both.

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
    on_resize = "own"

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

    def can_resume_from(self, saved: str) -> bool:
        if saved.partition(":")[0] != self.name:
            return False
        other = parse(saved)
        return isinstance(other, CachedGear) and replace(other, encoder_workers=self.encoder_workers) == self

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        return reshard_worker_state(states, rank, num_workers, self.count_head_workers(num_workers))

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
        cost = CachedGearCost(
            workload,
            placement,
            batch,
            compute_model,
            items,
            num_head_workers,
            ttl=strategy.ttl,
            accumulate=strategy.accumulate,
        ).step_cost()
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

        self.model = take_initial_model(task, ctx.seed).to(ctx.device)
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
        self._passes = EncoderPasses(ctx, task, self._encoder)
        up_to_date = cache.encodings if cache.is_frozen else EncodingTable()
        self._evaluation_cache = EvaluationCache(self._encoder, ctx.device, up_to_date, task.autocast)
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
        self._work = _StepWork([np.empty(0, dtype=np.int64) for _ in self._encoder_ranks])
        loss = None
        if self._runs_head:
            batch = batch.to(self._ctx.device)
            with override_attributes(self._encoder, {"forward": self._look_up}):
                loss = self._task.compute_loss(self.model, batch)
        while self._run_round(None):
            pass

        if loss is not None:
            self._backward_head(loss, batch)
        if self._cache.counts_uses:
            self._discount_masked_lookups()
        num_due = int(self._cache.is_due(np.concatenate(self._work.due_by_worker)).sum())
        if num_due > 0:
            self._backward_encoder()
        self._passes.end_step()
        self._work.lookups.clear()
        reject_gradients(self._other_parameters)  # the trial step misses a use in only some steps
        if self._runs_head:  # only now, so that it overlaps the encoder's backward pass
            self._head_replicas.all_reduce_gradients(LossSums())
        self._optimizer.step()
        self._optimizer.zero_grad()
        self._cache.end_step()

        values = {"items_encoded": float(self._work.num_encoded), "items_backpropagated": float(num_due)}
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
        ids = require_item_ids(args, kwargs)
        flat_ids = ids.flatten().to(self._ctx.device, torch.int64)
        if len(flat_ids) == 0:
            return self._encode(ids).detach()
        self._run_round(flat_ids)
        distinct, inverse = np.unique(flat_ids.cpu().numpy(), return_inverse=True)
        positions = torch.from_numpy(inverse).to(self._ctx.device)
        encodings = self._cache.read_encodings(distinct, self._ctx.device).index_select(0, positions).requires_grad_()
        if not self._cache.is_frozen:
            self._work.lookups.append(_Lookup(distinct, positions, encodings))
        # The head may change the result in place, which autograd forbids for a view of a leaf.
        return encodings.clone().view(*ids.shape, *encodings.shape[1:])

    def _run_round(self, own_ids: Tensor | None) -> bool:
        """Bring the encodings of all head workers' ids into their caches. Return False if none had any to look up."""
        ids = self._all_gather(own_ids)
        if ids is None:
            return False
        plan = self._cache.plan_lookup(ids)
        if len(plan.due) > 0 or len(plan.expired) > 0:
            self._refresh_encodings(plan, self._empty_encodings(int(ids[0])))
        return True

    def _all_gather(self, own: Tensor | None) -> IntArray | None:
        """Return the concatenation of all workers' int64 vectors, or None if no worker has one."""
        ctx = self._ctx
        own_count = torch.tensor([0 if own is None else len(own)], device=ctx.device)
        gathered = own_count.new_empty(ctx.num_workers)
        all_gather_single(gathered, own_count, group=ctx.workers)
        counts = gathered.tolist()
        if max(counts) == 0:
            return None
        if own is None:
            own = own_count.new_empty(0)
        sent = dict.fromkeys(range(ctx.num_workers), own)
        return self._exchange(sent, dict(enumerate(counts)), own).cpu().numpy()

    def _refresh_encodings(self, plan: ItemsToEncode, like: Tensor) -> None:
        """Divide the items among the encoder workers, and store their encodings on all head workers."""
        items = []
        counts = {}
        sent = {}
        for index, rank in enumerate(self._encoder_ranks):
            due = _shard(plan.due, len(self._encoder_ranks), index)
            expired = _shard(plan.expired, len(self._encoder_ranks), index)
            self._work.due_by_worker[index] = np.concatenate([self._work.due_by_worker[index], due])
            items += [due, expired]
            counts[rank] = len(due) + len(expired)
            if rank == self._ctx.rank:
                encodings = torch.cat([like, *self._passes.encode_due(due), *self._passes.encode(expired)])
                sent = dict.fromkeys(self._head_ranks, encodings)
        self._work.num_encoded += sum(counts.values())

        received = self._exchange(sent, counts if self._runs_head else {}, like)
        if self._runs_head:
            self._cache.write_encodings(np.concatenate(items), received)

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
        with override_attributes(self._encoder, {"forward": reject_recomputation}):
            self._backward.backward(loss, batch, batch.weight)
        for lookup in self._work.lookups:
            gradients = lookup.encodings.grad
            if gradients is not None:
                gradients = gradients.to(gradient_dtype(gradients))
                sums = gradients.new_zeros((len(lookup.items), *gradients.shape[1:]))
                self._cache.add_gradients(lookup.items, sums.index_add_(0, lookup.positions, gradients))

    def _discount_masked_lookups(self) -> None:
        """Tell all workers which lookups got no gradient. Only the backward pass shows that an id was padding."""
        own_pairs = None
        if self._work.lookups:
            masked = np.concatenate([lookup.masked_ids() for lookup in self._work.lookups])
            ids_and_counts = np.stack(np.unique(masked, return_counts=True), axis=1)
            own_pairs = torch.tensor(ids_and_counts.flatten(), device=self._ctx.device)
        pairs = self._all_gather(own_pairs)
        if pairs is not None:
            self._cache.discount_lookups(ids=pairs[0::2], counts=pairs[1::2])

    def _backward_encoder(self) -> None:
        """Send the gradients of each due item to the worker that encoded it, and backpropagate their sum."""
        assert self._no_encodings is not None, "due items were encoded in this step"
        like = self._no_encodings.to(gradient_dtype(self._no_encodings))
        sent = {}
        counts = {}
        for rank, items in zip(self._encoder_ranks, self._work.due_by_worker, strict=True):
            if self._runs_head:
                sent[rank] = self._cache.take_gradients(items, self._ctx.device)
            if rank == self._ctx.rank:
                counts = dict.fromkeys(self._head_ranks, len(items))
        received = self._exchange(sent, counts, like)
        if not self._runs_encoder:
            return
        if len(received) > 0:
            self._passes.backward(received.unflatten(0, (len(self._head_ranks), -1)).sum(dim=0))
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
        return self._encoder_ranks if self._is_in_encoder(tensor) else self._head_ranks

    def _is_in_encoder(self, tensor: Tensor) -> bool:
        return any(tensor is other for other in chain(self._encoder.parameters(), self._encoder.buffers()))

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

    @contextmanager
    def evaluation_model(self) -> Iterator[nn.Module]:
        try:
            with override_attributes(self._encoder, {"forward": self._evaluation_cache}):
                yield self.model
        finally:
            if not self._cache.is_frozen:
                self._evaluation_cache.clear()

    def _head_keys(self) -> list[str]:
        """Return the entries of the model's state that do not belong to the encoder."""
        prefix = f"{self._task.unwrap(ItemEncoderTask).encoder}."
        keys = []
        for name, value in self.model.state_dict(keep_vars=True).items():
            if not name.startswith(prefix) and not self._is_in_encoder(value):
                keys.append(name)
        return keys

    def state_dict(self) -> dict[str, Any]:
        return {
            "num_workers": self._ctx.num_workers,
            "num_head_workers": len(self._head_ranks),
            "head_keys": self._head_keys(),
            "model": self.model_state_dict(),
            "optimizer": self._optimizer.state_dict(),
            "cache": self._cache.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"], strict=False)  # the other group has the rest
        self._optimizer.load_state_dict(state["optimizer"])
        self._cache.load_state_dict(state["cache"])


@dataclass(frozen=True)
class _Lookup:
    """One call of the encoder on a head worker.

    Attributes:
        items: The distinct ids.
        positions: For each id of the call, its index in `items`.
        encodings: A leaf tensor with a row for each id of the call.
    """

    items: IntArray
    positions: Tensor
    encodings: Tensor

    def masked_ids(self) -> IntArray:
        """Return the ids of the call whose gradient is exactly zero, with repetitions."""
        positions = self.positions
        if self.encodings.grad is not None:
            has_gradient = self.encodings.grad.reshape(len(positions), -1).any(dim=1)
            positions = positions[~has_gradient]
        ids: IntArray = self.items[positions.cpu().numpy()]
        return ids


@dataclass
class _StepWork:
    """What the lookups of one step leave for its backward pass.

    Attributes:
        due_by_worker: The items that were due when each encoder worker encoded them.
    """

    due_by_worker: list[IntArray]
    num_encoded: int = 0
    lookups: list[_Lookup] = field(default_factory=list)


def _shard(items: IntArray, num_shards: int, index: int) -> IntArray:
    shard = shard_range(len(items), num_shards, index)
    return items[shard.start : shard.stop]
