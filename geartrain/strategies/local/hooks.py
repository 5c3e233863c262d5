"""The schedule of all methods with local steps: when a round starts, and how its result enters the weights."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import torch
from torch import Tensor, nn

from geartrain.comm import host_memory
from geartrain.comm.averaging.flat_tensors import FlatTensors, flat_tensors
from geartrain.comm.exchange.model_update import ModelClient
from geartrain.comm.exchange.rounds import Contribution, FlatChannel, RoundRunner
from geartrain.comm.exchange_options import ExchangeOptions
from geartrain.common.errors import IncompatibleComponents, StrategyError
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.hooks import StepHooks, TaskLoop, TrainingLoop
from geartrain.core.optim.shardability import check_optimizer_shardable
from geartrain.core.pace import Pace
from geartrain.strategies.local.drift import DRIFT_LIMIT, DriftMonitor
from geartrain.strategies.local.fragment import (
    Fragment,
    inner_state_dict,
    load_inner_state_dict,
    new_inner_state_dict,
)
from geartrain.strategies.local.offloaded_fragment import OffloadedFragment
from geartrain.strategies.local.options import LocalStepOptions
from geartrain.strategies.local.replica_guard import ReplicaGuard
from geartrain.strategies.local.unequal_steps import change_scale

if TYPE_CHECKING:
    pass

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class _OpenRound:
    """One exchange among the members.

    Attributes:
        kind: What is sent: "gradients" in the warm-up, a fragment's "changes", or its uncompressed "weights".
        phase: The fragment's key.
        due: The step after which the result is needed.
        is_rejected: See `RoundResult`.
    """

    kind: Literal["gradients", "changes", "weights"]
    phase: int
    due: int
    is_rejected: bool = False


@dataclass
class _Progress:
    """What this worker has done to a fragment since it was last sent.

    Attributes:
        sent_after: The step after which it was last sent.
        weight_sum, num_steps: The sum of this worker's shares of the global batch since then, and their number.
        weight, sent_steps: The mean share and the number of steps when it was last sent.
        is_stale: Whether the loop has loaded other weights, to which the shared model does not belong.
    """

    sent_after: int
    weight: float
    weight_sum: float = 0.0
    num_steps: int = 0
    sent_steps: int = 0
    is_stale: bool = False

    def take_weight(self) -> float:
        """Return this worker's weight in the round that starts now. Without new steps, it is the last one."""
        if self.num_steps:
            self.weight = self.weight_sum / self.num_steps
            self.sent_steps = self.num_steps
        self.weight_sum = 0.0
        self.num_steps = 0
        return self.weight


class LocalSGDHooks(StepHooks):
    """The hooks of `LocalSGD`: they start each fragment's round in its turn, and merge the result `delay` steps later.

    To build on them, return a subclass from `LocalSGD.create_hooks`. It may change the gradients in `before_step`, and
    exchange values of its own with `round_message` and `after_round`. Other hooks must call those of this class.
    Once a round has started, the step's gradients may be gone.

    Attributes:
        shared_state: Those attributes of a subclass that are equal on all members, and that a new member receives.
            They are saved too. Those that belong to a client go into `client_state`.
        drift_monitor: None on meta tensors, and if this worker does not keep training on the same data.
    """

    shared_state: ClassVar[tuple[str, ...]] = ()

    def __init__(self, strategy: LocalStepOptions, ctx: Context, loop: TrainingLoop) -> None:
        if strategy.warmup and loop.skip_unused:
            raise StrategyError(
                f"warmup={strategy.warmup} does not support skip_unused, since unused parameters get zero gradients.\n"
                "  leave out skip_unused, or warmup=0"
            )
        self._strategy = strategy
        self._ctx = ctx
        self._loop = loop
        self._step = 0
        self._step_weight = 1 / ctx.num_workers
        self._round: _OpenRound | None = None  # from `_send` until `_merge`

        self._parameters = trainable_parameters(loop.model)
        self._open_channels(self._create_fragments())
        self._model_client: ModelClient | None = None
        if ctx.world_size > ctx.num_workers and strategy.server_holds_model(samples_clients=ctx.changes_clients):
            self._model_client = self._use_server_model()
        self._may_move_state = ctx.elastic is not None and self._model_client is None
        if strategy.warmup:
            self._open_gradient_channel()
        if strategy.period_seconds is not None:
            seconds = strategy.period_seconds
            stopwatch = partial(ctx.stopwatch, self._parameters[0].device)
            self.pace = Pace(stopwatch, strategy.period, seconds, self._fragments, lambda: self._step - strategy.warmup)
        # Otherwise the data belongs to nobody, and in the plain mean of the changes each sample counts once.
        self._normalizes_steps = self.pace is not None and (ctx.has_clients or strategy.weights == "equal")

        # The exact mean of the changes leads to the mean of the weights, whatever the shared model was.
        is_exact = strategy.exchange_options.is_lossless and not self._normalizes_steps
        self._merges_fully = not strategy.delay_steps and not strategy.local_weight
        self._depends_on_theta = not (self._merges_fully and strategy.takes_the_mean and is_exact)
        self._is_user_loop = not isinstance(loop, TaskLoop)
        # For some optimizers this is a copy of their state. Only an elastic job restarts a replica.
        may_restart = strategy.reset_optimizer or ctx.elastic is not None
        self._new_optimizer_state = new_inner_state_dict(loop.optimizer) if may_restart else {}
        self._guard = None if ctx.elastic is None else ReplicaGuard(loop, self._parameters, self._restart_replica)
        self.drift_monitor: DriftMonitor | None = None
        if not (ctx.uses_meta_tensors or ctx.changes_clients):
            self.drift_monitor = DriftMonitor(self._parameters, loop.optimizer, strategy.period)
        self._warnings: list[str] = []
        self._membership = ctx.membership(self)
        self._rounds = RoundRunner(ctx, self._membership, self._contribution, equal_weights=strategy.weights == "equal")

    def _create_fragments(self) -> dict[int, Fragment]:
        fragments = self._strategy.create_fragments(self._parameters)
        self._share_round_memory(fragments)
        return fragments

    def _share_round_memory(self, fragments: dict[int, Fragment]) -> None:
        if self._ctx.elastic is not None and len(fragments) > 1:  # makes room for the copies that undo a round
            largest = max(fragments.values(), key=lambda fragment: sum(len(flat) for flat in fragment.buffer.flats))
            for fragment in fragments.values():
                fragment.share_round_memory(largest)

    def _use_room_on_device(self) -> None:
        """Decide once whether the offloaded fragments fit on the device, and move them. Call after a backward pass."""
        if not self._may_move_state or self._round is not None:
            return
        self._may_move_state = False
        fragments = [fragment for fragment in self._fragments.values() if type(fragment) is OffloadedFragment]
        if len(fragments) < len(self._fragments):  # a subclass may have tensors of its own
            return
        nbytes = sum(tensor.nbytes for fragment in fragments for tensor in fragment.host_tensors())
        devices = {parameter.device for parameter in self._parameters}
        if not all(host_memory.has_room(device, nbytes) for device in devices):
            return
        for fragment in fragments:
            fragment.move_to_devices()
        self._share_round_memory(self._fragments)

    def _create_channel(self, messages: dict[int, FlatTensors]) -> FlatChannel:
        """Return the channel of the changes."""
        return FlatChannel(
            self._strategy.exchange_options, self._ctx, messages, background=self._strategy.delay_steps > 0
        )

    def _open_channels(self, fragments: dict[int, Fragment]) -> None:
        self._fragments = fragments
        self._progress = {phase: _Progress(self._strategy.warmup, self._step_weight) for phase in fragments}
        buffers = {phase: fragment.buffer for phase, fragment in fragments.items()}
        self._changes = self._create_channel({phase: fragment.messages for phase, fragment in fragments.items()})
        self._channels = {"changes": self._changes, "weights": FlatChannel(ExchangeOptions(), self._ctx, buffers)}

    def _use_server_model(self) -> ModelClient:
        """Hand the outer step to the server rank."""
        name = self._strategy.name
        weights: list[Tensor] = []
        for fragment in self._fragments.values():
            if type(fragment) not in (Fragment, OffloadedFragment):
                raise IncompatibleComponents(
                    f"{name} has its own outer step, so its server cannot hold the model for clients to download.\n"
                    "  leave out exchange=server, or use fedavg"
                )
            if fragment.optimizer is not None:  # the server steps each bucket separately
                if isinstance(fragment, OffloadedFragment):
                    check_optimizer_shardable(fragment.optimizer, "element", f"{name}'s server with offload_state=true")
                elif len(fragment.theta.flats) > 1:
                    check_optimizer_shardable(fragment.optimizer, "tensor", f"{name}'s server with mixed dtypes")
            fragment.drop_optimizer()
            weights += fragment.theta.flats
        return self._changes.reducer.use_server_model(weights)

    def _open_gradient_channel(self) -> None:
        options = ExchangeOptions(aggregator=self._strategy.aggregator)
        gradients = flat_tensors(self._parameters, self._strategy.bucket_numel(self._parameters))
        self._channels["gradients"] = FlatChannel(options, self._ctx, {0: gradients})

    def _refresh_slices(self) -> None:
        """Call before a fragment touches the weights, since the user's code may have moved them."""
        for fragment in self._fragments.values():
            for parameter_slice in fragment.slices:
                parameter_slice.refresh()

    # --- the schedule -------------------------------------------------------------------------------------------------

    def observe(self, loss: Tensor) -> None:
        if self._guard is not None:
            self._guard.loss = loss.detach()

    def after_backward(self) -> None:
        self._use_room_on_device()
        if self._guard is not None:
            self._guard.after_backward()
        if self._strategy.weights == "samples":
            self._step_weight = self._loop.batch_weight()
        if self._step < self._strategy.warmup:
            self._send(_OpenRound("gradients", phase=0, due=self._step))
            self._merge_if_due()
            return
        for progress in self._progress.values():
            progress.weight_sum += self._step_weight
            progress.num_steps += 1

    def after_step(self) -> None:
        self._step += 1
        self._refresh_slices()
        if self._step == self._strategy.warmup:
            for fragment in self._fragments.values():
                fragment.theta.pack_parameters()
        if self._step <= self._strategy.warmup:
            return
        self._channels.pop("gradients", None)  # releases its copy of the gradients
        if self._guard is not None:
            self._guard.after_step()
        with nullcontext() if self.pace is None else self.pace.paused():
            self._merge_if_due()
            phase = self._phase_that_starts()
            if phase is not None:
                self._send_changes(phase, self._strategy.delay_steps)
                if isinstance(self._loop, TaskLoop):  # simulated workers wait here together, in one process
                    self._loop.release_gradients()
                self._merge_if_due()
        self._watch_drift()

    def _watch_drift(self) -> None:
        if self.drift_monitor is None or self._warnings:
            return
        self.drift_monitor.end_step()
        if (self.drift_monitor.drift or 0.0) <= DRIFT_LIMIT:
            return
        warning = (
            f"replicas drift apart under {self._strategy.name}, as on non-IID data, which can cost much quality; "
            "shuffle the data across workers, or use auto or ddp:codec=int4"
        )
        self._warnings.append(warning)
        if self._is_user_loop or not self._ctx.control_plane.has_virtual_clock:
            logger.warning("Worker %d: %s", self._ctx.rank, warning)

    def warnings(self) -> list[str]:
        return self._warnings

    def _reset_drift(self) -> None:
        if self.drift_monitor is not None:
            self.drift_monitor.reset()

    def _send_changes(self, phase: int, delay: int) -> None:
        self._send(_OpenRound("changes", phase, due=self._step + delay))

    def skip_step(self, optimizer_step: Callable[[], Any]) -> None:
        if self._step < self._strategy.warmup:
            self._step_weight = 0.0
            self._send(_OpenRound("gradients", phase=0, due=self._step))
            self._merge_if_due()
            self._step_weight = 1 / self._ctx.num_workers
            optimizer_step()
        elif self._ctx.elastic is not None and (self.pace is None or self.pace.is_step_required):
            for progress in self._progress.values():  # the node is on standby, so this step has a weight of 0
                progress.num_steps += 1
        self.after_step()

    @property
    def has_equal_replicas(self) -> bool:
        strategy = self._strategy
        ends_period = (self._step - strategy.warmup) % strategy.period == 0
        merges_whole_model = list(self._fragments) == [0] and type(self._fragments[0]) in (Fragment, OffloadedFragment)
        return ends_period and merges_whole_model and self._merges_fully

    def load_shared_weights(self) -> bool:
        """The shared model is recent at the end of a period in which each weight has had its round."""
        strategy = self._strategy
        if self._step <= strategy.warmup or (self._step - strategy.warmup) % strategy.period:
            return False
        if any(type(fragment) not in (Fragment, OffloadedFragment) for fragment in self._fragments.values()):
            return False
        self._receive()
        for fragment in self._fragments.values():
            fragment.theta.unpack_parameters()
        return True

    @property
    def replica_weight(self) -> float:
        return self._step_weight

    def _phase_that_starts(self) -> int | None:
        """Return the key of the fragment whose round starts after this step, if there is one."""
        phase = (self._step - self._strategy.warmup) % self._strategy.period
        if phase in self._fragments and self._round is None:
            return phase
        return None

    def _merge_if_due(self) -> None:
        if self._round is not None and self._round.due <= self._step:
            self._receive()
            self._merge()

    def finish(self) -> None:
        """Give all workers the same model, after a last round for each fragment that has changed since its own."""
        self._receive()
        self._merge()
        if self._step <= self._strategy.warmup:
            return
        for phase, fragment in self._fragments.items():
            if self._progress[phase].sent_after < self._step:
                self._run_last_round(phase)
            if not self._merges_fully and not self._progress[phase].is_stale:
                fragment.theta.unpack_parameters()

    def _run_last_round(self, phase: int, kind: Literal["changes", "weights"] = "changes") -> None:
        self._send(_OpenRound(kind, phase, due=self._step))
        self._receive()
        self._merge()

    # --- a subclass's own exchange ------------------------------------------------------------------------------------

    def shared_parameters(self) -> Iterator[tuple[nn.Parameter, Tensor]]:
        """Yield each trained parameter with its value in the shared model, from which the round began. Do not write.

        With `split_tensors`, a parameter may come in several slices.
        """
        for fragment in self._fragments.values():
            yield from fragment.shared_parameters()

    def round_message(self) -> Tensor | None:
        """Return a tensor to sum over the members of the round that starts, of the same shape on all workers.

        It is all-reduced as it is, whatever the codec, exchange and weights. Change no state here: if a member is lost,
        the round starts again. This is also called on a worker that was away, which then sends zeros.
        """
        return None

    def after_round(self, own: Tensor, total: Tensor) -> None:
        """Receive the sum of the members' `round_message`, once the round has succeeded. Called on every worker.

        The model still has this worker's own weights. The round's result is in `shared_parameters`.

        Args:
            own: This worker's part of `total`: its message, or zeros if its steps did not count.
            total: The sum. Outside the members it is zero; such a worker gets `shared_state` when it returns.
        """
        return

    # --- one round: `_send`, `_receive` and `_merge`. Only one is open at a time --------------------------------------

    def _send(self, new_round: _OpenRound) -> None:
        self._round = new_round
        if self._model_client is not None and new_round.kind == "changes":
            self._model_client.start_round(new_round.phase)
        self._rounds.start()

    def _contribution(self) -> Contribution:
        """Return this worker's part of the open round."""
        assert self._round is not None, "`_send` has opened it"
        kind = self._round.kind
        phase = self._round.phase
        channel = self._channels[kind]
        tensors = channel.tensors[phase]
        is_faulty = self._guard is not None and self._guard.take_failure()
        contribution = partial(Contribution, channel=channel, phase=phase, is_faulty=is_faulty)
        if kind == "gradients":
            return contribution(pack=tensors.pack_gradients, weight=self._step_weight)

        progress = self._progress[phase]
        progress.sent_after = self._step
        weight = progress.take_weight()
        if kind == "weights":
            return contribution(pack=tensors.pack_parameters, weight=weight)

        if self._model_client is not None and self._ctx.roster is not None:
            self._model_client.is_member = self._ctx.roster.is_member
        create_generator = partial(self._ctx.shared_rng, f"{self._strategy.name} {self._step}")
        return contribution(
            pack=partial(self._fragments[phase].pack_changes, create_generator),
            weight=weight,
            scale=partial(change_scale, self._ctx, steps=progress.sent_steps) if self._normalizes_steps else None,
            flag=self._check_loaded_weights(phase),
            message=self.round_message(),
        )

    def _receive(self) -> None:
        """Wait for the result of the open round, if there is one, and update the shared model."""
        self._refresh_slices()
        current = self._round
        if current is None or not self._rounds.is_open:
            return
        result = self._rounds.wait()
        if result.is_void:
            self._round = None
            self._restart_replica()
        elif result.is_flagged:  # a member has loaded weights
            self._send(replace(current, kind="weights"))
            self._receive()
        elif current.kind == "changes":
            self._round = replace(current, is_rejected=result.is_rejected)
            fragment = self._fragments[current.phase]
            if self._model_client is None:
                fragment.outer_step()
            elif self._model_client.is_member:
                fragment.take_download()
            if result.messages is not None:
                self.after_round(*result.messages)
        elif current.kind == "weights":
            self._fragments[current.phase].restart_from_buffer()
            self._reset_drift()
            self._changes.reducer.clear_residuals()
            self._progress[current.phase].is_stale = False
            self._round = None

    def _merge(self) -> None:
        """Apply the result of the round that has been received, if there is one, to this worker."""
        current = self._round
        self._round = None
        if current is None:
            return
        if current.kind == "gradients":
            self._channels["gradients"].tensors[current.phase].unpack_gradients()
        elif not self._progress[current.phase].is_stale:
            with nullcontext() if self.drift_monitor is None else self.drift_monitor.exchanging():
                self._fragments[current.phase].merge(self._strategy.local_weight)
            if self._strategy.reset_optimizer:
                load_inner_state_dict(self._loop.optimizer, self._new_optimizer_state)
        if current.is_rejected:  # whatever made its change huge is also in its other fragments and its momentum
            self._restart_replica()

    def _restart_replica(self) -> None:
        """Discard this worker's steps since the last round, and what its optimizer has accumulated."""
        self._reset_drift()
        load_inner_state_dict(self._loop.optimizer, self._new_optimizer_state)
        if self._step >= self._strategy.warmup:
            for fragment in self._fragments.values():
                fragment.theta.unpack_parameters()

    def replica_tensors(self) -> list[Tensor]:
        if self._step < self._strategy.warmup:
            return list(self._parameters)
        return [shared for fragment in self._fragments.values() for _, shared in fragment.theta.param_views()]

    @property
    def steps_per_round(self) -> int:
        return max(1, self._strategy.period // len(self._fragments))

    # --- weights that a user's loop has loaded ------------------------------------------------------------------------

    @property
    def needs_load_hook(self) -> bool:
        return self._depends_on_theta

    def on_weights_loaded(self) -> None:
        """Keep the loaded weights: each fragment's next round only averages them."""
        if self._step < self._strategy.warmup:
            return
        self._refresh_slices()
        for phase, fragment in self._fragments.items():
            # This is also called before the first step of a loop that has loaded nothing.
            if self._step > 0 or not fragment.equals_theta():
                self._progress[phase].is_stale = True

    def _check_loaded_weights(self, phase: int) -> Tensor | None:
        """Return a flag that tells the others whether this worker has loaded weights, or None if they need not know."""
        if not self._is_user_loop or self._ctx.uses_meta_tensors:
            return None
        if not self._depends_on_theta:
            for theta in self._fragments[phase].theta.flats:
                theta.nan_to_num_(0.0, 0.0, 0.0)  # the loop may have rolled back weights that were not finite
            return None
        return torch.full((1,), self._progress[phase].is_stale, dtype=torch.uint8, device=self._ctx.device)

    # --- state --------------------------------------------------------------------------------------------------------

    def shared_state_dict(self) -> dict[str, Any]:
        """Return what is equal on all members. In the warm-up, that includes the model and its optimizer."""
        state = self._common_state()
        state["codec"] = self._changes.reducer.shared_state_dict()
        state["attributes"] = self._get_attributes(self.shared_state)
        state["sent_after"] = [progress.sent_after for progress in self._progress.values()]
        if self._step < self._strategy.warmup:
            state["fragments"] = None
            state["parameters"] = [parameter.detach() for parameter in self._parameters]
            state["optimizer"] = inner_state_dict(self._loop.optimizer)
        return state

    @torch.no_grad()
    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        self._load_common_state(state)
        if not self._rounds.is_open:  # the weights become the shared model, so nothing is left to merge
            self._round = None
        self._changes.reducer.load_shared_state_dict(state["codec"])
        self._changes.reducer.clear_residuals()
        self._set_attributes(self.shared_state, state["attributes"])
        for phase, sent_after in zip(self._fragments, state["sent_after"], strict=True):
            self._progress[phase] = _Progress(sent_after, self._step_weight)
        if state["fragments"] is None:
            for parameter, values in zip(self._parameters, state["parameters"], strict=True):
                parameter.copy_(values)
            load_inner_state_dict(self._loop.optimizer, state["optimizer"])
            return
        for fragment in self._fragments.values():
            fragment.theta.unpack_parameters()

    def client_state_dict(self) -> dict[str, Any]:
        state = super().client_state_dict()
        if not self._strategy.reset_optimizer:
            state["inner optimizer"] = inner_state_dict(self._loop.optimizer)
        if residuals := self._changes.reducer.residuals():
            state["codec residuals"] = residuals
        return state

    @torch.no_grad()
    def load_client_state_dict(self, state: dict[str, Any]) -> None:
        super().load_client_state_dict(state)
        if "inner optimizer" in state:
            load_inner_state_dict(self._loop.optimizer, state["inner optimizer"])
        for residual, saved in zip(self._changes.reducer.residuals(), state.get("codec residuals", ()), strict=True):
            residual.copy_(saved)

    def _common_state(self) -> dict[str, Any]:
        return {
            "step": self._step,
            "fragments": [fragment.shared_state_dict() for fragment in self._fragments.values()],
        }

    def _load_common_state(self, state: dict[str, Any]) -> None:
        self._step = state["step"]
        self._refresh_slices()
        self._reset_drift()
        if self._step < self._strategy.warmup and "gradients" not in self._channels:
            self._open_gradient_channel()
        if state["fragments"] is not None:
            for fragment, fragment_state in zip(self._fragments.values(), state["fragments"], strict=True):
                fragment.load_shared_state_dict(fragment_state)

    def wait_for_transfers(self) -> None:
        self._receive()

    def state_dict(self) -> dict[str, Any]:
        self._receive()
        unmerged = None
        if self._round is not None:
            unmerged = self._fragments[self._round.phase].unmerged_state()
        return {
            **super().state_dict(),
            **self._get_attributes(self.shared_state),
            **self._changes.reducer.state_dict(),
            **self._common_state(),
            "round": None if self._round is None else asdict(self._round),
            "num_workers": self._ctx.num_workers,
            "progress": [asdict(progress) for progress in self._progress.values()],
            "unmerged": unmerged,
            "pace": None if self.pace is None else self.pace.state_dict(),
        }

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._receive()  # a user's loop may return to a checkpoint while an exchange is in flight
        self._check_owner_of_optimizer(state)
        super().load_state_dict(state)
        self._set_attributes(self.shared_state, state)
        self._changes.reducer.load_state_dict(state)
        self._load_common_state(state)
        if self.pace is not None and state["pace"]:
            self.pace.load_state_dict(state["pace"])
        for phase, saved in zip(self._fragments, state["progress"], strict=True):
            progress = _Progress(**saved)
            if state["num_workers"] != self._ctx.num_workers:  # the saved shares would no longer sum to 1
                progress = _Progress(progress.sent_after, 1 / self._ctx.num_workers, is_stale=progress.is_stale)
            self._progress[phase] = progress
        self._round = None if state["round"] is None else _OpenRound(**state["round"])
        if self._round is not None:
            unmerged = self._fragments[self._round.phase].unmerged_state()
            for tensor, saved in zip(unmerged, state["unmerged"], strict=True):
                tensor.copy_(saved)

    def _check_owner_of_optimizer(self, state: dict[str, Any]) -> None:
        """Refuse a checkpoint whose outer optimizer would be lost, because another rank now takes its steps."""
        if self._strategy.exchange != "server" or not self._strategy.has_outer_state:
            return
        was_on_server = not any(fragment["optimizer"] for fragment in state["fragments"])
        if was_on_server != (self._model_client is not None):
            owner = "server" if was_on_server else "workers"
            raise StrategyError(
                f"{self._strategy}: the checkpoint has the outer optimizer on the {owner}, but this run does not.\n"
                f"  with this codec, that depends on client sampling; resume with {state['num_workers']} worker(s)"
            )

    def close(self) -> None:
        self._changes.reducer.close()
