"""A process group for ranks that are threads, with real tensors and simulated time.

This module posts, awaits and logs operations. See `comm_matching` for how they are matched and timed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from geartrain.common.errors import CollectiveMismatch, RunError
from geartrain.common.torch_compat import (
    CollectiveCall,
    ForwardCollectiveFn,
    IdenticalMetaTensorList,
    ProcessGroupArgs,
    PythonProcessGroup,
    at_end_of_backward,
    in_backward,
    reduce_op_name,
    register_backend,
)
from geartrain.core.model.local_shards import is_dtensor
from geartrain.core.trace.rank_log import CommOp
from geartrain.simulator.simulated import collective_results
from geartrain.simulator.simulated.comm_matching import PendingCollective, PendingMessage, SimulatedGroupState, nbytes
from geartrain.simulator.simulated.discrete_event.scheduler import current_sim_thread
from geartrain.simulator.simulated.state import SimThreadState, SimulationState
from geartrain.simulator.simulated.tape import AwaitOperation

BACKEND = "geartrain-simulated"


class SimulatedWork(dist.Work):
    """A rank's handle to an in-flight collective or point-to-point operation."""

    def __init__(
        self,
        simulation: SimulationState,
        operation: PendingCollective | PendingMessage,
        op: CommOp,
        result: Sequence[Tensor],
    ) -> None:
        super().__init__()
        self._simulation = simulation
        self.done = operation.done
        self.op = op
        self._result = result
        self.operation = operation
        self._future: Any = None
        self.tape_index: int | None = None
        """The number of the operation on its rank's tape, until the rank first waits for it."""

    def wait(self, timeout: Any = None) -> bool:
        """Block in virtual time until the operation completes."""
        simulation = self._simulation
        if timeout:
            simulation.scheduler.depends_on_timing = True
        caller = current_sim_thread()
        if self.tape_index is not None and caller is not None and caller.tape is not None:
            caller.tape.add(AwaitOperation(self.tape_index))  # even if it is done, which it may not be elsewhere
            self.tape_index = None
        if not self.done.done:
            thread = simulation.scheduler.current_thread()
            begin = thread.now
            deadline = None if not timeout else begin + timeout.total_seconds()
            completed = simulation.scheduler.wait(self.done, deadline)
            simulation.record_blocked(thread, begin, self.op.key, self.op.kind)
            if not completed:
                raise TimeoutError(f"timed out after {timeout} of virtual time: {self.done}")
        if self.done.error is not None:
            raise self.done.error
        return True

    def is_completed(self) -> bool:
        return self._simulation.scheduler.poll(self.done)

    def is_success(self) -> bool:
        self._simulation.scheduler.depends_on_timing = True
        if not self.done.done:
            self._simulation.scheduler.count_failed_poll(f"polling {self.done}")
        return self.done.done

    def exception(self) -> None:
        return None

    def synchronize(self) -> None:
        self.wait()

    def result(self) -> list[Tensor]:
        return list(self._result)

    def source_rank(self) -> int:
        """Group rank of the sender of a received message; -1 if there is no peer."""
        message = self.operation
        return message.peer if isinstance(message, PendingMessage) and message.peer is not None else -1

    _source_rank = source_rank

    def get_future(self) -> Any:
        """A future of the result. Inside backward it stays unresolved until the end of backward (DDP waits there)."""
        if self._future is None:
            self._future = Future()
            if in_backward():
                at_end_of_backward(self._resolve_future)
            else:
                self._resolve_future()
        return self._future

    def _resolve_future(self) -> None:
        self.wait()
        self._future.set_result(self._result)


class SimulatedGroup(PythonProcessGroup):
    """One rank's handle to a simulated process group.

    Args:
        group_state: State shared by all ranks of the group.
        group_rank: This rank's index in the group.

    Attributes:
        sequence: Sequence number of the next collective.
    """

    def __init__(self, group_state: SimulatedGroupState, group_rank: int) -> None:
        super().__init__(group_rank, group_state.size)
        self.group_state = group_state
        self.sequence = 0
        self._membership = (group_state.name, group_state.ranks, group_rank)

    def launch(self, call: CollectiveCall, forward: ForwardCollectiveFn) -> SimulatedWork:
        # Reading a DTensor's memory would crash the process. Checking every input would take quadratic time.
        if any(is_dtensor(item.inputs[0]) for item in call.items if item.inputs):
            raise NotImplementedError(f"{call.kind} does not accept a DTensor; pass its to_local()")
        if call.op is not None:
            call.op = reduce_op_name(call.op)
            if call.op not in collective_results.SUPPORTED_REDUCE_OPS:
                raise CollectiveMismatch(f"the reduction {call.op} of {call.kind} is not supported by the simulator")
        return self.enter(call)

    def enter(self, call: CollectiveCall) -> SimulatedWork:
        """Enter a collective whose reduction is given by name."""
        group_state = self.group_state
        simulation = group_state.simulation
        # Earlier events need not run: the collective starts at the latest entry time, in any order of arrival.
        thread = simulation.scheduler.current_thread()
        size = _collective_bytes(call, group_state.size)
        sequence = self.sequence
        self.sequence = self.sequence + 1
        op = CommOp(
            (group_state.name, "c", sequence), call.kind, 0, 0, thread.now, thread.name, group_state.ranks, size
        )
        thread.state.rank.log.ops.append(op)
        simulation.first_communication_time = min(simulation.first_communication_time, thread.now)
        collective = group_state.enter_collective(self.group_rank, sequence, call, op)
        op.nbytes, op.messages = collective.load.traffic_by_rank[self.group_rank]
        outputs = call.items[0].outputs if len(call.items) == 1 else [t for item in call.items for t in item.outputs]
        work = SimulatedWork(simulation, collective, op, outputs)
        if thread.tape is not None:
            work.tape_index = thread.tape.add_collective(self._membership, call)
            if any(tensor.is_sparse for item in call.items for tensor in item.inputs):
                simulation.tapes = None  # which lack the number of nonzero elements
        return work

    def post_send(self, tensor: Tensor, destination: int, tag: int) -> dist.Work:
        return self.post_p2p(tensor, True, destination, tag)

    def post_recv(self, tensor: Tensor, source: int | None, tag: int) -> dist.Work:
        return self.post_p2p(tensor, False, source, tag)

    def post_p2p(self, tensor: Tensor, is_send: bool, peer: int | None, tag: int) -> SimulatedWork:
        """Post a send or receive."""
        group_state = self.group_state
        if peer is not None and not 0 <= peer < len(group_state.ranks):
            raise RunError(
                f"a message {'to' if is_send else 'from'} rank {peer} of "
                f"a group that has {len(group_state.ranks)} rank(s)\n"
                "  a strategy with servers needs them: engine.run(..., services=strategy.roles(workers).services)"
            )
        simulation = group_state.simulation
        thread = simulation.scheduler.run_earlier_events()
        global_rank = group_state.ranks[self.group_rank]
        size = tensor.numel() * tensor.element_size()
        sent = (size, 1) if is_send and (peer is None or peer != self.group_rank) else (0, 0)
        kind = "send" if is_send else "recv"
        key = (group_state.name, "unmatched", global_rank, len(thread.state.rank.log.ops))
        op = CommOp(key, kind, *sent, thread.now, thread.name, (global_rank,), size)
        thread.state.rank.log.ops.append(op)
        simulation.first_communication_time = min(simulation.first_communication_time, thread.now)
        message = PendingMessage(group_state, tensor, is_send, self.group_rank, peer, tag, op)
        group_state.post_message(message)
        work = SimulatedWork(simulation, message, op, [tensor])
        if peer is None:
            simulation.scheduler.depends_on_timing = True
        if thread.tape is not None:
            work.tape_index = thread.tape.add_transfer(self._membership, is_send, peer, tag, tensor)
        return work


def _collective_bytes(call: CollectiveCall, group_size: int) -> int:
    """Return the size in bytes of the full, unsharded tensor that a collective operates on."""
    total = 0
    for item in call.items:
        match call.kind:
            case "all_gather" | "gather":
                total += group_size * nbytes(item.inputs[0])
            case "scatter":
                total += group_size * nbytes(item.outputs[0])
            case "reduce_scatter" | "all_to_all":
                total += _total_bytes(item.inputs)
            case _:
                total += nbytes(item.inputs[0])
    return total


def _total_bytes(tensors: Sequence[Tensor]) -> int:
    """Return the total size of `tensors` in bytes."""
    if isinstance(tensors, IdenticalMetaTensorList):
        return len(tensors) * nbytes(tensors[0])
    return sum(map(nbytes, tensors))


def create_group(request: ProcessGroupArgs) -> SimulatedGroup:
    """Create the calling rank's process group. Requests with equal name and ranks share one group."""
    thread = current_sim_thread()
    if thread is None:
        raise RuntimeError(f"the {BACKEND} backend exists only inside a simulated run")
    state: SimThreadState = thread.state
    return make_group(state.simulation, request.name, request.ranks, request.group_rank)


def make_group(simulation: SimulationState, name: str, ranks: tuple[int, ...], group_rank: int) -> SimulatedGroup:
    """Return one rank's handle to the group with this name and these global ranks."""
    states = simulation.shared_objects_of_type(SimulatedGroupState)
    state = states.get((name, ranks))
    if state is None:
        state = states[name, ranks] = SimulatedGroupState(simulation, name, ranks)
    return SimulatedGroup(state, group_rank)


register_backend(BACKEND, create_group)
