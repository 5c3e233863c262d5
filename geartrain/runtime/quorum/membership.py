"""`Membership` and `Quorum` on torchft's lighthouse.

A host asks for a quorum twice in a round: to learn the members, and to vote on the outcome. Its first worker asks for
all of them, so a host is present or absent as a whole.

docs/decisions.md says why torchft's `Manager` and its `should_commit` cannot do this.
"""

from __future__ import annotations

import hashlib
import json
import logging
import secrets
import socket
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import asdict
from typing import Any, TypeVar

import torch
from pydantic import TypeAdapter
from torch import Tensor

from geartrain.common.errors import ConfigurationError, RunError, StrategyError
from geartrain.common.progress import note_progress, progress_count
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.quorum.group import QuorumGroup
from geartrain.runtime.quorum.lighthouse import LOST_SECONDS, Lighthouse, find_own_address, import_torchft
from geartrain.runtime.quorum.links import Endpoint, Links
from geartrain.runtime.quorum.meeting import (
    Purpose,
    Request,
    Round,
    Version,
    WorkerAddress,
    count_votes,
    find_job,
    find_newest,
    must_go_alone,
    plan_round,
)
from geartrain.runtime.quorum.state_transfer import check_state, receive_state, send_state
from geartrain.runtime.quorum.workers import HostWorkers, WorkerHeartbeats
from geartrain.training.checksum import tensor_checksum
from geartrain.training.core.context import Context
from geartrain.training.core.membership import Members, Membership, SharedState
from geartrain.training.core.quorum import Quorum, QuorumHost, optimizer_options

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.5
_MAX_FAILURES = 5  # rounds that may fail in a row; chosen
_MAX_SLOWDOWN = 4  # a host that takes this many times as long for a round is waited for, however long that is; chosen
_HANG_MARGIN_SECONDS = 15.0  # for the lighthouse to give up a host that has hung for the timeout
_PEER_SECONDS = 10.0  # that a host waits for another, to measure their link; chosen
_REQUESTS = TypeAdapter(list[Request])
_Measured = TypeVar("_Measured")


class TorchftQuorum(Quorum):
    """See `Quorum`. All workers of the host create it at the same point.

    Args:
        lighthouse: Its address.
        timeout: Seconds after which a host without progress falls silent, and one without a quorum leaves.
        seed: See `Quorum.seed`. By default, it is random.

    Raises:
        ConfigurationError: If torchft is missing, or the lighthouse does not answer.
    """

    def __init__(
        self, ctx: Context, recorder: RankLogRecorder, lighthouse: str, timeout: float, seed: int | None = None
    ) -> None:
        import_torchft()
        self._ctx = ctx
        self._workers = HostWorkers(ctx)
        self._recorder = recorder
        self._lighthouse_address = lighthouse
        self._timeout = timeout
        self._address = find_own_address(lighthouse)
        proposal = [f"{time.time_ns():020}-{socket.gethostname()}-{secrets.token_hex(4)}", secrets.randbits(31)]
        self._id, random_seed = self._workers.share(proposal)[0]
        self.seed = random_seed if seed is None else seed
        self._group: QuorumGroup | None = None
        self._lighthouse: Lighthouse | None = None
        self._heartbeats: WorkerHeartbeats | None = None
        self._listener: socket.socket | None = None
        self._shared_state: SharedState | None = None

    # --- the loop's side ----------------------------------------------------------------------------------------------

    def find_strategy_or_measure(self, measure: Callable[[Members], _Measured]) -> str | _Measured:
        self._reset(shard=0)
        self._listen()
        self._heartbeats = WorkerHeartbeats(self._ctx, self._id)
        if self._workers.rank == 0:
            self._lighthouse = Lighthouse(self._lighthouse_address, self._id, self._are_workers_alive)
        try:
            while True:
                requests = self._meet_to_choose()
                running = [request for request in requests if request.purpose != "choose"]
                if running:
                    return find_job(running).get("strategy", "")
                planned = Round(tuple(requests))
                self._connect(planned)
                assert self._group is not None
                hosts = tuple(position for position, _ in self._members_of(planned))
                results = []
                try:
                    results.append(measure(Members(group=self._group, nodes=hosts)))
                except RuntimeError as error:
                    self._group.links.abort(str(error))
                if all(self._workers.share(bool(results))):
                    return results[0]
                self._num_failures += 1
                if self._num_failures == _MAX_FAILURES:
                    raise RunError(f"the links to the other hosts could not be measured: {self._group.links.error}")
        finally:
            self.close()

    def _meet_to_choose(self) -> list[Request]:
        """Return the requests of a quorum. A host that is alone in it asks again for a while."""
        deadline = time.monotonic() + _PEER_SECONDS
        while True:
            own = Request(
                host=self._id,
                nonce=self._workers.share(secrets.token_hex(16))[0],
                purpose="choose",
                job={},
                data="",
                weight=0.0,
                version=Version(name="", step=0),
                step=0,
                is_finishing=False,
                workers=self._addresses,
            )
            requests = self._wait_for_quorum(own)
            if not requests:
                raise RunError(f"this host could not join the job: {self.failure or 'it was told to leave'}")
            if len(requests) > 1 or self._workers.share(time.monotonic() > deadline)[0]:
                return requests
            time.sleep(_POLL_SECONDS)

    def membership(self, shared_state: SharedState, shard: int = 0) -> Membership:
        if self._shared_state is not None:
            raise StrategyError("a quorum serves one strategy at a time; attach one module that contains all models")
        self._shared_state = shared_state
        self._reset(shard)
        return _QuorumMembership(self)

    def _reset(self, shard: int) -> None:
        self._shard = shard
        self._last_round_end = time.monotonic()
        self.has_left = False
        self.failure = None
        self.final_step = None
        self.rounds_by_num_hosts = Counter()
        self._wants_to_leave = False
        self._is_finishing = False
        self._round: Round | None = None
        self._group_name = ""
        self._group_hosts: list[str] = []
        self._reported_hosts: list[str] = []
        self._is_alone = False
        self._has_rejoined = False
        self._has_reported_data = False
        self._num_failures = 0
        self._final_model: dict[str, Tensor] | None = None

    def _listen(self) -> None:
        """Open this worker's port, and learn those of the others on its host."""
        if self._listener is None:
            family = socket.AF_INET6 if ":" in self._address else socket.AF_INET
            self._listener = socket.create_server((self._address, 0), family=family, backlog=socket.SOMAXCONN)
        workers = self._workers.share([self._address, self._listener.getsockname()[1], self._shard])
        self._addresses = tuple(
            WorkerAddress(endpoint=Endpoint(address, port), shard=shard) for address, port, shard in workers
        )

    @property
    def has_membership(self) -> bool:
        return self._shared_state is not None

    def begin(self, host: QuorumHost) -> None:
        self._host = host
        check_state(self._state())  # or a host that joins would end this one, in the middle of the job
        self._listen()
        shapes = [f"{name} {p.shape} {p.dtype} {p.requires_grad}" for name, p in host.model.named_parameters()]
        shapes += [f"{name} {tensor.shape}" for name, tensor in host.tensors().items()]
        tensors = host.tensors()
        weights = [tensor_checksum(tensors[name]) for name, _ in host.model.named_parameters() if name in tensors]
        own = {
            "shapes": _digest([self._shard, shapes]),
            "start": _digest([self._shard, weights, host.step, repr(optimizer_options(host.optimizer))]),
        }
        workers = self._workers.share(own)
        # Sets, because hosts may have different numbers of workers.
        self._job = {**host.job, "checksum of the model's shapes": _digest(sorted({w["shapes"] for w in workers}))[:8]}
        self._version = Version(name=_digest(sorted({worker["start"] for worker in workers})), step=host.step)
        self._last_round_end = time.monotonic()
        self._progress = (host.step, progress_count())
        self._progress_time = time.monotonic()
        if self._heartbeats is None:
            self._heartbeats = WorkerHeartbeats(self._ctx, self._id)
        if self._workers.rank == 0 and self._lighthouse is None:
            self._lighthouse = Lighthouse(self._lighthouse_address, self._id, self._is_healthy)

    def leave(self) -> None:
        self._wants_to_leave = True
        group = self._group
        if group is not None and len(self._group_hosts) > 1:
            group.links.abort("this host is leaving")

    def begin_finishing(self) -> None:
        self._is_finishing = True

    def end(self) -> None:
        if self._round is not None:  # a forward pass has opened it, and no backward pass has followed
            self._close_group()
        while self.final_step is None and not self.has_left:
            self._find_round("end")
        if self._final_model is not None:
            self._host.load_tensors(self._final_model)
        if self.final_step is not None:
            self._host.step = self.final_step

    def close(self) -> None:
        self._close_group()
        self._close_lighthouse()
        if self._heartbeats is not None:
            self._heartbeats.close()
        self._heartbeats = None
        if self._listener is not None:
            self._listener.close()
        self._listener = None
        self._shared_state = None
        self._final_model = None

    # --- the strategy's side ------------------------------------------------------------------------------------------

    def start_round(self) -> Members:
        """See `Membership.start_round`."""
        is_repeated = self._round is not None
        self._round = self._find_round("repeat" if is_repeated else "start")
        assert self._group is not None
        hosts = [position for position, _ in self._members_of(self._round)]
        share = self._host.weight / sum(request.weight for request in self._round.hosts)
        return Members(group=self._group, nodes=tuple(hosts), rejoined=self._has_rejoined, node_share=share)

    def finish_round(self, succeeded: bool) -> bool:
        """See `Membership.finish_round`."""
        finished = self._round
        assert finished is not None, "a round is open"
        if not self._vote(finished, succeeded):
            return False
        self._round = None
        self._has_rejoined = False
        self._last_round_end = time.monotonic()
        if self._is_alone:  # this state must never win over that of the job
            self._version = Version(name=finished.name, step=self._version.step)
            return True
        self._version = Version(name=finished.name, step=self._host.step, rounds=self._version.rounds + 1)
        self.rounds_by_num_hosts[len(finished.hosts)] += 1
        self._compare_data(finished)
        return True

    # --- rounds -------------------------------------------------------------------------------------------------------

    def _find_round(self, purpose: Purpose) -> Round:
        """Return the next round that has this host in it, connected and with the newest state."""
        while True:
            own, requests = self._meet(purpose)
            self._is_alone = not requests or must_go_alone(own, requests)
            planned = Round((own,)) if self._is_alone else plan_round(requests)
            if planned is None or own not in planned.hosts:
                continue
            if not self._is_alone:
                self._report_hosts(planned)
            self._connect(planned)
            if self._is_alone:
                if requests and self._workers.rank == 0:
                    logger.warning("Missed the exchange of step %d, which the other hosts have completed", own.step + 1)
                return planned
            if planned.ends_job:
                self._agree_on_final_model(planned, own)
                if purpose == "end":
                    return planned
            elif self._share_state(planned, own):
                return planned

    def _report_hosts(self, planned: Round) -> None:
        """Log a change of the hosts. As a warning, because nothing else shows that a host trains without the others."""
        hosts = sorted(request.host for request in planned.hosts)
        if hosts != self._reported_hosts and self._workers.rank == 0:
            addresses = ", ".join(request.workers[0].endpoint.address for request in planned.hosts)
            logger.warning("Step %d has %d host(s): %s", planned.current[0].step + 1, len(hosts), addresses)
        self._reported_hosts = hosts

    def _vote(self, finished: Round, succeeded: bool) -> bool:
        assert self._group is not None
        if not succeeded:  # others may be blocked on this worker, and not on the lost one
            self._group.links.abort("the exchange has failed")
        if self._is_alone:
            succeeded = all(self._workers.share(succeeded))
        else:
            own, requests = self._meet("vote", finished.name, succeeded)
            succeeded = own.succeeded and count_votes(own, requests)
        if succeeded:
            self._num_failures = 0
        else:
            self._count_failure()
        return succeeded

    def _count_failure(self) -> None:
        assert self._group is not None
        reason = self._group.links.error or "it has failed on another host"
        self._close_group()
        self._num_failures += 1
        if self._workers.rank == 0 and not self.has_left:
            logger.warning("Repeating the exchange of step %d: %s", self._host.step + 1, reason)
        if self._num_failures < _MAX_FAILURES:
            return
        failure = f"{_MAX_FAILURES} exchanges in a row have failed, the last with: {reason}"
        if self._is_alone:
            raise RunError(failure)
        self._num_failures = 0
        self._leave_job(
            f"{failure}\n  all hosts must reach each other, at the address that they use for the lighthouse"
        )

    def _leave_job(self, failure: str | None) -> None:
        self.has_left = True
        self.failure = failure
        self._close_lighthouse()

    def _compare_data(self, finished: Round) -> None:
        """Tell the loop if a host that was there before it reads the same samples."""
        first_by_data: dict[str, Request] = {}
        for request in (*finished.current, *finished.behind):
            first = first_by_data.setdefault(request.data, request)
            if request.host == self._id and request.data and first is not request and not self._has_reported_data:
                self._has_reported_data = True
                self._host.report_same_data(first.workers[0].endpoint.address)

    # --- meetings -----------------------------------------------------------------------------------------------------

    def _meet(self, purpose: Purpose, round_name: str = "", succeeded: bool = False) -> tuple[Request, list[Request]]:
        """Return this host's request, and those of all hosts in the next quorum. None are left once it is on its own.

        Raises:
            ConfigurationError: If the other hosts train something else.
        """
        is_connected = self._group is not None and self._group.links.error is None
        reports = self._workers.share([succeeded, is_connected, self._host.data, secrets.token_hex(16)])
        own = Request(
            host=self._id,
            nonce=reports[0][3],
            purpose=purpose,
            job=self._job,
            data=reports[0][2],
            weight=self._host.weight,
            version=self._version,
            step=self._host.step,
            is_finishing=self._is_finishing,
            workers=self._addresses,
            group=self._group_name if all(report[1] for report in reports) else "",
            round=round_name,
            succeeded=all(report[0] for report in reports),
        )
        if self.has_left or self.final_step is not None:
            return own, []
        with self._recorder.record_blocked_time("quorum"):
            requests = self._wait_for_quorum(own)
        if not requests:
            return own, []
        requests = [request for request in requests if request.purpose != "choose"]
        job = find_job(requests)
        if job != own.job:
            differences = [
                f"\n  {name}: {own.job.get(name)} here, {job.get(name)} there"
                for name in {**own.job, **job}
                if own.job.get(name) != job.get(name)
            ]
            raise ConfigurationError(
                f"the other hosts of the lighthouse {self._lighthouse_address} train something else:"
                f"{''.join(differences)}\n  give all hosts the same options, and each job its own lighthouse"
            )
        requests = [request for request in requests if request.job == job]
        if self._lighthouse is not None and own not in find_newest(requests) and purpose in ("vote", "repeat"):
            # The others have gone on without this host, which may now compute for a whole period before it asks again.
            self._lighthouse.pause()
        return own, requests

    def _wait_for_quorum(self, own: Request) -> list[Request]:
        """Return the requests of a quorum that has `own` in it, or leave the job and return none."""
        begin = time.monotonic()
        patience = self._timeout + _HANG_MARGIN_SECONDS + _MAX_SLOWDOWN * (begin - self._last_round_end)
        waited = 0.0  # not by the clock, which runs on while this host is frozen
        answer: Future[list[Request]] | None = None
        while True:
            requests: list[Request] = []
            failure = None
            if self._lighthouse is not None and not self._wants_to_leave:
                answer = answer or self._lighthouse.ask(own)
                with suppress(TimeoutError):
                    requests = answer.result(_POLL_SECONDS)
                    answer = None
                waited += _POLL_SECONDS
                if self._lighthouse.is_lost:
                    failure = f"the lighthouse {self._lighthouse_address} has not answered for {LOST_SECONDS:g} s"
                elif waited > patience:
                    failure = (
                        f"the lighthouse {self._lighthouse_address} has found no quorum for {patience:.0f} s; "
                        "it may have fewer hosts than its --min_replicas"
                    )
            note_progress()
            if own not in requests:  # the call has failed, or the quorum has an earlier request of this host
                requests = []
            reports = self._workers.share([self._wants_to_leave, failure, [asdict(request) for request in requests]])
            if any(report[0] for report in reports):
                self._leave_job(None)
                return []
            if reports[0][2]:
                return _REQUESTS.validate_python(reports[0][2])
            if reports[0][1]:
                self._leave_job(reports[0][1])
                return []

    def _is_healthy(self) -> bool:
        progress = (self._host.step, progress_count())
        if progress != self._progress:
            self._progress = progress
            self._progress_time = time.monotonic()
        if time.monotonic() - self._progress_time < self._timeout:
            return self._are_workers_alive()
        group = self._group
        if group is not None:
            group.links.abort(f"this host has made no progress for {self._timeout:g} s")
        return False

    def _are_workers_alive(self) -> bool:
        heartbeats = self._heartbeats
        return heartbeats is not None and heartbeats.are_all_alive()

    def _close_lighthouse(self) -> None:
        if self._lighthouse is not None:
            self._lighthouse.close()
        self._lighthouse = None

    # --- groups -------------------------------------------------------------------------------------------------------

    def _members_of(self, planned: Round) -> list[tuple[int, Endpoint]]:
        """Return the workers that hold this one's shard, in rank order, each with the position of its host."""
        members = []
        for position, request in enumerate(planned.hosts):
            members += [(position, worker.endpoint) for worker in request.workers if worker.shard == self._shard]
        return members

    def _connect(self, planned: Round) -> None:
        """Create the group of `planned`, unless it exists. If that fails, its operations raise."""
        hosts = [request.host for request in planned.hosts]
        if hosts == self._group_hosts and all(request.group == self._group_name for request in planned.hosts):
            return
        self._close_group()
        assert self._listener is not None, "`begin` comes first"
        endpoints = [endpoint for _, endpoint in self._members_of(planned)]
        rank = endpoints.index(self._addresses[self._workers.rank].endpoint)
        self._group_name = planned.name
        self._group_hosts = hosts
        self._group = QuorumGroup(Links(self._are_workers_alive), rank, len(endpoints), self._recorder)
        if self._wants_to_leave:
            self.leave()
        with self._recorder.record_blocked_time("quorum"):
            self._group.links.connect(bytes.fromhex(planned.name), rank, endpoints, self._listener)

    def _close_group(self) -> None:
        if self._group is not None:
            self._group.close()
        self._group = None
        self._group_hosts = []

    # --- state --------------------------------------------------------------------------------------------------------

    def _state(self) -> dict[str, Any]:
        assert self._shared_state is not None
        return {"strategy": self._shared_state.shared_state_dict(), "host": self._host.state_dict()}

    def _share_state(self, planned: Round, own: Request) -> bool:
        """Bring the hosts that are behind up to date, and return whether this one is."""
        if not planned.behind:
            return True
        assert self._shared_state is not None and self._group is not None
        sources = self._find_sources(planned, planned.current)
        state = None
        if self._group.rank() not in sources and self._group.rank() in sources.values():
            state = self._state()
        state = self._pass_on(state, sources)
        if own in planned.current:
            return True  # if the transfer has failed, so does the exchange, and all repeat it
        if not all(self._workers.share(state is not None)):
            self._count_failure()
            return False
        assert state is not None
        self._shared_state.load_shared_state_dict(state["strategy"])
        self._host.load_state_dict(state["host"])
        self._version = planned.current[0].version
        self._has_rejoined = True
        if self._workers.rank == 0:
            logger.warning("Joined the other hosts in step %d", self._host.step + 1)
        return True

    def _find_sources(
        self, planned: Round, senders: Sequence[Request], *, within_senders: bool = False
    ) -> dict[int, int]:
        """Return the rank that each rank gets a state from, for all hosts but the `senders`.

        Only the first worker of a host gets it from another host, and the senders take turns.

        Args:
            within_senders: Whether the other workers of a sender get the state of its first one.
        """
        hosts = planned.hosts
        ranks_by_host: dict[str, list[int]] = {}
        for rank, (position, _) in enumerate(self._members_of(planned)):
            ranks_by_host.setdefault(hosts[position].host, []).append(rank)
        sources: dict[int, int] = {}
        if within_senders:
            for sender in senders:
                first, *others = ranks_by_host[sender.host]
                sources.update(dict.fromkeys(others, first))
        for index, receiver in enumerate(request for request in hosts if request not in senders):
            first, *others = ranks_by_host[receiver.host]
            sources[first] = ranks_by_host[senders[index % len(senders)].host][0]
            sources.update(dict.fromkeys(others, first))
        return sources

    def _pass_on(self, state: dict[str, Any] | None, sources: dict[int, int]) -> dict[str, Any] | None:
        """Receive and send a state according to `sources`, and return it. Returns None if a member is lost."""
        assert self._group is not None
        links = self._group.links
        rank = self._group.rank()
        receivers = [receiver for receiver, source in sources.items() if source == rank]
        try:
            with self._recorder.record_blocked_time("state of a host"):
                if rank in sources:
                    state = receive_state(links, sources[rank], self._host.tensors().values())
                if receivers:
                    assert state is not None
                    send_state(links, receivers, state)
        except RuntimeError as error:
            links.abort(str(error))
            return None
        return state

    def _agree_on_final_model(self, planned: Round, own: Request) -> None:
        """Set `final_step` and the final model, unless a member is lost."""
        assert self._group is not None
        is_current = own in planned.current
        tensors = self._host.tensors()
        state: dict[str, Any] | None = None
        with suppress(RuntimeError):
            # Only checksums travel of what is equal already, which is usually all of it.
            means = self._average_differing(planned, tensors, is_current)
            state = {"model": {**tensors, **means}, "step": self._host.step}
            sources = self._find_sources(planned, planned.current[:1], within_senders=True)
            state = self._pass_on(state, sources)
        if self._vote(planned, state is not None):
            assert state is not None
            self._final_model = {name: value.to("cpu", copy=not value.is_cpu) for name, value in state["model"].items()}
            self.final_step = state["step"]
            self._close_lighthouse()

    def _average_differing(self, planned: Round, tensors: dict[str, Tensor], is_current: bool) -> dict[str, Tensor]:
        """Return the mean over the current hosts of each floating-point tensor that differs, such as a buffer."""
        assert self._group is not None
        group = self._group
        names = [name for name, tensor in tensors.items() if tensor.is_floating_point()]
        own = [int(tensor_checksum(tensors[name])[:15], 16) for name in names]
        checksums = torch.tensor(own, dtype=torch.int64, device="cpu")
        gathered = [torch.empty_like(checksums) for _ in range(group.size())]
        group.allgather([gathered], [checksums]).wait()
        hosts = planned.hosts
        members = zip(gathered, self._members_of(planned), strict=True)
        current = torch.stack([values for values, (position, _) in members if hosts[position] in planned.current])
        differs = current.ne(current[0]).any(0).tolist()
        names = [name for name, is_different in zip(names, differs, strict=True) if is_different]
        if not names:
            return {}
        if group.rank() == 0:
            logger.info("The final model has the mean of the replicas of: %s", ", ".join(names))
        total = torch.cat([tensors[name].to("cpu", torch.float64).flatten() for name in names])
        if not is_current:
            total.zero_()
        group.allreduce([total]).wait()
        means = total.div_(len(current)).split([tensors[name].numel() for name in names])
        return {
            name: mean.view(tensors[name].shape).to(tensors[name].dtype)
            for name, mean in zip(names, means, strict=True)
        }


class _QuorumMembership(Membership):
    def __init__(self, quorum: TorchftQuorum) -> None:
        self._quorum = quorum

    def start_round(self) -> Members:
        return self._quorum.start_round()

    def finish_round(self, succeeded: bool) -> bool:
        return self._quorum.finish_round(succeeded)


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:32]
