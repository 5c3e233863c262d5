"""Which client a worker runs in each round, and which steps it skips.

A worker is a process. A client is data, with optional state. A round is one period of the strategy.

    one client per worker     it stays there, and trains in every round
    more clients than workers each round draws a client for each available worker, which downloads the model
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import ConfigurationError, StrategyError
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.strategy import Strategy, shares_steps
from geartrain.core.task.batch import Batches
from geartrain.core.task.client_batches import ClientBatches
from geartrain.core.task.clients import clients_of
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task, data_sources
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.core.training_step import HookedWorker
from geartrain.core.worker import Worker
from geartrain.trainer.loop.roster import Roster, draw

_MODEL_TAG = 81


@dataclass(frozen=True, kw_only=True)
class ClientPlan:
    """How a run's clients are spread over its model replicas, which are its workers unless the model is split.

    Attributes:
        source: The data, or None if it belongs to nobody.
        num_clients: Without clients, the number of replicas.
        residents: The client of each replica, or None if clients are drawn for each round.
        num_replicas: The number of replicas, each of which runs one client in a round.
    """

    source: DataSource | None
    num_clients: int
    residents: Sequence[int] | None
    num_replicas: int


def plan_clients(
    strategy: Strategy,
    task: Task,
    num_workers: int,
    saved_clients: int = 0,
) -> ClientPlan:
    """Return the plan of a run. Raises `ConfigurationError` if clients, workers and strategy do not fit together.

    Args:
        saved_clients: The clients of a run that began with one for each worker. If it resumes with fewer workers, the
            last clients have left. For a timing-only task, which has no data, the clients to sample from.
    """
    num_replicas = strategy.data_shard(0, num_workers)[1]
    source = _client_source(strategy, task)
    num_clients = num_replicas
    residents: Sequence[int] | None = range(num_replicas)
    if source is not None:
        num_clients = source.num_clients or saved_clients or num_replicas
        if (source.num_clients or 0) > num_replicas:
            residents = None
        # A single worker is the baseline that has all the data.
        is_alone = num_replicas == 1 and saved_clients <= 1
        if is_alone and strategy.effect == "exact" and source.data is not None:
            return ClientPlan(source=None, num_clients=1, residents=[0], num_replicas=1)
    elif task.is_timing_only and saved_clients > num_replicas:
        num_clients = saved_clients
        residents = None
    if num_clients < num_replicas:
        raise ConfigurationError(
            f"the data belongs to {num_clients} client(s), so {num_replicas - num_clients} of {num_replicas} workers "
            f"would have none.\n  give {num_clients} worker(s), or start a run whose task has more `clients`"
        )

    if strategy.local_epochs is not None and not strategy.can_skip_steps:
        raise StrategyError(f"{strategy} must set can_skip_steps to support local_epochs")
    if residents is None:
        strategy.check_separate_rounds(f"client sampling ({num_clients} clients on {num_replicas} workers)")
    return ClientPlan(source=source, num_clients=num_clients, residents=residents, num_replicas=num_replicas)


def downloads_from_peers(strategy: Strategy, num_workers: int) -> bool:
    """Return whether a sampled client gets the shared model from another client, because no server holds it."""
    # The server of `ddp` only combines gradients.
    has_model_server = strategy.effect == "local" and bool(strategy.roles(num_workers).services)
    return strategy.can_skip_steps and num_workers > 1 and not has_model_server


def _client_source(strategy: Strategy, task: Task) -> DataSource | None:
    source = data_sources(task).get("train_data")
    if strategy.local_epochs is not None and (source is None or source.is_stream):
        raise StrategyError(
            f"{strategy} needs a dataset with a length, but the task {task.name!r} has none.\n"
            "  leave out local_epochs, and give the local steps as the period"
        )
    if source is not None and (source.has_clients or strategy.local_epochs is not None):
        return source
    return None


def with_period_of_epochs(strategy: Strategy, task: Task, num_workers: int, batch: int) -> Strategy:
    """Return `strategy` with a period in which the largest client makes its `local_epochs`, if it has that option."""
    if strategy.local_epochs is None:
        return strategy
    plan = plan_clients(strategy, task, num_workers)
    if plan.source is None or (callable(plan.source.partition) and plan.residents is None):
        return strategy  # to find the largest, all clients would have to be loaded
    clients = clients_of(plan.source, plan.num_clients, 0)  # their sizes do not depend on the seed
    largest = max(clients.size(client) for client in range(clients.count))
    steps = strategy.local_epochs * math.ceil(largest / max(1, batch // num_workers))
    options: Any = strategy
    fitted: Strategy = replace(options, period=max(steps, strategy.steps_per_period))
    return fitted


def short_round_warnings(strategy: Strategy, steps: int) -> list[str]:
    """Return a warning if a run of `steps` ends within a round whose length `local_epochs` has set."""
    period = strategy.steps_per_period
    rest = steps % period
    if strategy.local_epochs is None or not rest:
        return []
    return [
        f"with local_epochs={strategy.local_epochs} a round has {period} steps, but the last one has only {rest}, so "
        f"its clients may not finish their epochs; give a multiple of {period} steps, such as {steps - rest + period}"
    ]


def free_download_warnings(strategy: Strategy, num_clients: int, num_workers: int) -> list[str]:
    """Return a warning if clients are sampled, but `strategy` has neither a server nor rounds to hand a model on."""
    if not 1 < num_workers < num_clients or strategy.can_skip_steps or strategy.roles(num_workers).services:
        return []
    if strategy.name == "auto":  # it chooses among strategies that do
        return []
    return [
        f"under {strategy.name}, a sampled client takes over its worker's model, so traffic and times leave out its "
        "download; use one worker per client, or fedavg, local_sgd or ddp"
    ]


class Rounds:
    """One worker's part in a `ClientPlan`. Create it before the strategy, which may ask for the members.

    Attributes:
        client: The client that this worker runs, or has run last.
    """

    def __init__(self, ctx: Context, strategy: Strategy, plan: ClientPlan) -> None:
        self._ctx = ctx
        self._strategy = strategy
        self.plan = plan
        self._replica = strategy.data_shard(ctx.rank, ctx.num_workers)[0]
        self._is_sampled = plan.residents is None
        self._downloads_from_peers = self._is_sampled and downloads_from_peers(strategy, ctx.num_workers)
        self._roster: Roster | None = None
        if ctx.control_plane.availability is not None:
            # With more clients than workers, a node that joins waits for the next draw.
            self._roster = Roster(ctx, ctx.control_plane.availability, is_sampled=self._is_sampled)
            ctx.roster = self._roster
        ctx.num_clients = plan.num_clients
        ctx.has_clients = plan.source is not None
        ctx.changes_clients = plan.residents is None
        self.client = None if plan.residents is None else plan.residents[self._replica]
        self._round = -1
        self._cohort: dict[int, int] = {}  # the client of each replica that trains in this round
        self._drawn: set[int] = set()
        self._stored: dict[int, dict[str, Any]] = {}  # the states of clients that this worker has run last
        self._initial_state: dict[str, Any] = {}

    def attach(self, worker: Worker, batches: Batches) -> None:
        """Call once the strategy has created its worker."""
        self._worker = worker
        self._batches = batches
        self._pace = worker.step_hooks.pace if isinstance(worker, HookedWorker) else None
        if self._roster is not None:
            self._roster.states.append(_LoopState(worker))
        if self.plan.residents is None:
            with untimed():
                self._initial_state = self._copy_client_state()

    def begin_step(self, step: int) -> bool:
        """Prepare `step`, and return whether this worker trains in it. If not, it must skip the step."""
        batches = self._batches
        has_rounds = self._is_sampled or self._strategy.local_epochs is not None
        if has_rounds and step // self._strategy.steps_per_period != self._round:
            self._round = step // self._strategy.steps_per_period
            self._draw_cohort()
            self._start_reading()
        trains = self._roster is None or self._roster.may_train
        if isinstance(batches, ClientBatches) and batches.has_finished_round:
            trains = False
        if trains and self._pace is not None and not self._pace.begin_step():
            if not (has_rounds and isinstance(batches, ClientBatches)):  # those have a batch for each step of a round
                return False  # the batch is left for the next step, so that a slow worker passes over no data
            trains = False
        if not trains and isinstance(batches, ShardedBatches):
            batches.skip()
        elif not trains:
            with untimed():
                batches.take()
        return trains

    def end_step(self) -> None:
        """Call after each step, before any evaluation or checkpoint."""
        if self._pace is not None:
            self._pace.end_step()

    @property
    def reason_to_skip_step(self) -> str | None:
        """Why some workers may not train in a step, as words for an error. None if all always do."""
        if self._strategy.local_epochs is not None:
            return f"with local_epochs={self._strategy.local_epochs}"
        if self._pace is not None:
            return "with period_seconds"
        if shares_steps(self._strategy, self._ctx.nodes[: self._ctx.num_workers]):
            return f"with {self._strategy.name}"
        if self._ctx.node_role.is_elastic and self.plan.num_replicas > 1:
            return "in an elastic job"
        if self._roster is not None:
            return "when the cluster's nodes die, leave or join"
        return None

    @property
    def is_member(self) -> bool:
        """Whether this worker takes part in the current round's exchange."""
        return self._roster is None or self._roster.is_member

    def _draw_cohort(self) -> None:
        plan = self.plan
        if plan.residents is not None:
            self._cohort = dict(enumerate(plan.residents))
            return
        roster = self._roster
        replicas = list(range(plan.num_replicas)) if roster is None else roster.available_workers()
        clients = draw(plan.num_clients, len(replicas), self._ctx.seed, self._round)
        self._cohort = dict(zip(replicas, clients, strict=True))
        self._put_client_away()

        staying = replicas
        if roster is not None:
            staying = sorted(set(replicas) & set(roster.members))
            roster.change_members(replicas)  # sends the model to the others
        if self._round > 0 and self._downloads_from_peers and self._replica in staying and len(staying) > 1:
            self._download_model(staying)
        self._take_over_client()

    @torch.no_grad()
    def _download_model(self, ranks: list[int]) -> None:
        """Give the new client of each of `ranks` the weights of the last client of the previous rank."""
        ctx = self._ctx
        parameters = trainable_parameters(self._worker.model)
        device = "cpu" if ctx.has_own_gpu else ctx.device
        with untimed():
            sent = torch.cat([parameter.to(device).contiguous().view(-1).view(torch.uint8) for parameter in parameters])
            received = torch.empty_like(sent)
        position = ranks.index(ctx.rank)
        works = [
            dist.isend(sent, group=ctx.workers, group_dst=ranks[(position + 1) % len(ranks)], tag=_MODEL_TAG),
            dist.irecv(received, group=ctx.workers, group_src=ranks[position - 1], tag=_MODEL_TAG),
        ]
        for work in works:
            assert work is not None, "every worker is in the group"
            work.wait()
        with untimed():
            parts = received.split([parameter.nbytes for parameter in parameters])
            for parameter, part in zip(parameters, parts, strict=True):
                aligned = part.clone()  # a wider dtype cannot view an arbitrary offset
                parameter.copy_(aligned.view(parameter.dtype).view(parameter.shape))

    def _start_reading(self) -> None:
        if isinstance(self._batches, ClientBatches) and self._replica in self._cohort:
            strategy = self._strategy
            with untimed():
                self._batches.start_round(
                    self._cohort[self._replica],
                    list(self._cohort.values()),
                    self._round,
                    strategy.steps_per_period,
                    strategy.local_epochs,
                )

    # --- the clients' own state ---

    def _copy_client_state(self) -> dict[str, Any]:
        if not isinstance(self._worker, HookedWorker):
            return {}
        with untimed():
            return copy.deepcopy(self._worker.step_hooks.client_state_dict())

    def _own_client_state(self) -> dict[str, Any]:
        """Return what a worker that is not a member must keep, since the shared state clears its residuals."""
        assert self._roster is not None, "otherwise all are members"
        return {} if self._roster.is_member else self._copy_client_state()

    def _load_client_state(self, state: dict[str, Any]) -> None:
        if state and isinstance(self._worker, HookedWorker):
            with untimed():
                self._worker.step_hooks.load_client_state_dict(copy.deepcopy(state))

    def _put_client_away(self) -> None:
        """Store the last client's state, and pass on those of the clients that other workers run next."""
        if self.client is not None and self._initial_state:
            self._stored[self.client] = self._copy_client_state()
        self.client = None
        for replica, client in self._cohort.items():
            if client in self._stored:
                self._ctx.control_plane.send_value(self._state_key(replica), self._stored.pop(client))

    def _take_over_client(self) -> None:
        self.client = self._cohort.get(self._replica)
        if not self._initial_state:
            return
        if self.client in self._drawn:
            self._load_client_state(self._ctx.control_plane.receive_value(self._state_key(self._replica)))
        elif self.client is not None:
            self._load_client_state(self._initial_state)
        self._drawn.update(self._cohort.values())

    def _state_key(self, replica: int) -> str:
        return f"client of replica {replica} in round {self._round}"

    # --- checkpoints ---

    def prepare_checkpoint(self) -> None:
        """Bring the workers that are not members up to date. All workers call this."""
        if self._roster is None:
            return
        self._worker.state_dict()  # completes the open round, which may change the members
        own_state = self._own_client_state()
        self._roster.update_absent_workers()
        self._load_client_state(own_state)

    def state_dict(self) -> dict[str, Any]:
        stored = dict(self._stored)
        if self.plan.residents is None and self.client is not None and self._initial_state:
            stored[self.client] = self._copy_client_state()
        return {
            "round": self._round,
            "cohort": self._cohort,
            "drawn": sorted(self._drawn),
            "stored": stored,
            "roster": self._roster.state_dict() if self._roster else None,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue a run with the same workers."""
        if (state["roster"] is None) != (self._roster is None):  # the cluster has gained or lost its events
            self._drawn = set(state["drawn"])
            self._stored = dict(state["stored"])
            return
        self._round = state["round"]
        self._cohort = dict(state["cohort"])
        self._drawn = set(state["drawn"])
        self._stored = dict(state["stored"])
        if self._roster is not None:
            self._roster.load_state_dict(state["roster"])
        if self.plan.residents is None:
            self.client = self._cohort.get(self._replica)
            if self.client is not None:
                self._stored.pop(self.client, None)
        self._start_reading()

    def load_other_layout(self, states: Iterable[dict[str, Any]]) -> None:
        """Continue a run that had other workers, from all their states. The current round is drawn again."""
        if not self._initial_state:
            return
        for state in states:
            self._drawn.update(state["stored"])
            for client, client_state in state["stored"].items():
                if client % self._ctx.num_workers == self._ctx.rank:
                    self._stored[client] = client_state


class _LoopState:
    """What a new member needs besides the strategy's state: buffers, and the moving average of the weights."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def shared_state_dict(self) -> dict[str, Any]:
        model = self._worker.model
        saved = model.state_dict().keys()
        buffers = {name: buffer for name, buffer in model.named_buffers() if name in saved}
        return {"buffers": buffers, "ema": dict(self._worker.averaged_weights)}

    @torch.no_grad()
    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        for name, value in state["buffers"].items():
            self._worker.model.get_buffer(name).copy_(value)
        for name, value in state["ema"].items():
            self._worker.averaged_weights[name].copy_(value)
