"""Who acts for a rank in the kernel's process: an activity that does what the rank's messages say, one by one.

Operations, waits and the store are those of ranks that are threads. The rank itself goes on computing after a message
that asks for nothing, and is told the end of a wait as soon as it is known: between two exchanges all ranks compute at
the same time, on all cores, and the history is the same as if they had taken turns.
"""

from __future__ import annotations

import pickle
import select
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

from torch import Tensor

from geartrain.common.torch_compat import Call, Item
from geartrain.common.usercode.stack_frames import Place
from geartrain.engines.simulated.alignment import Alignment, Origin
from geartrain.engines.simulated.core.scheduler import Activity
from geartrain.engines.simulated.fabric import Fabric
from geartrain.engines.simulated.process_group import SimulatedGroup, SimulatedWork, make_group
from geartrain.engines.simulated.script.link import Message, NewLane, Outcome, Reply
from geartrain.engines.simulated.script.memory import Packed, PackedSparse, Region, SharedMemory, lend, packed_of
from geartrain.engines.simulated.script.objects import Objects
from geartrain.engines.simulated.script.threads import asleep
from geartrain.engines.simulated.store import SimulatedStore
from geartrain.perf.trace.log import Blocked, Op

SILENT = 0.02
"""Real seconds without a message after which a thread may be waiting for another one of its process (chosen)."""


class RankGone(Exception):
    """The process of a rank, or a lane of it, ended without saying so."""


@dataclass(eq=False)
class Desk:
    """What the agents of one rank's lanes share.

    Attributes:
        fabric, memory, store: of the run.
        lanes: brings connections of new lanes.
        open_lane: starts an agent for a new lane.
        standing: says where the rank's program stands.
        process: the system's number of the rank's process.
        output: gets (name of the stream, text) of what the rank prints.
        alignment: notices ranks that are in different steps.
        results_region: where results are put that are no tensors of ranks.
        groups, works, results: by the rank's own numbers; results are what is to be written where.
        ops: what the log says of operations, by the rank's own numbers.
        returned: offsets of blocks that the rank can use again.
        num_lanes: how many the main program may wait for.
        take_turns: whether its lanes take turns.
    """

    fabric: Fabric
    memory: SharedMemory
    store: SimulatedStore
    lanes: socket.socket
    open_lane: Callable[[NewLane, Connection], None]
    standing: Callable[[], Sequence[Place]]
    process: int
    output: Callable[[str, str], None]
    objects: Objects
    results_region: Region
    alignment: Alignment
    groups: dict[int, SimulatedGroup] = field(default_factory=dict)
    works: dict[int, SimulatedWork] = field(default_factory=dict)
    results: dict[int, dict[int, Sequence[Tensor]]] = field(default_factory=dict)
    returned: list[int] = field(default_factory=list)
    ops: dict[int, Op] = field(default_factory=dict)
    num_lanes: int = 0
    take_turns: bool = False

    def accept(self) -> None:
        """Take the connection of a new lane."""
        data, descriptors, _, _ = socket.recv_fds(self.lanes, 1 << 12, 1)
        if descriptors:
            new = NewLane(*pickle.loads(data))
            self.num_lanes += 1
            self.take_turns = self.take_turns or new.takes_turns
            self.open_lane(new, Connection(descriptors[0]))


class Agent:
    """Acts for one lane of a rank.

    Args:
        desk: of the rank.
        connection: to the lane.
        thread: the system's number of its thread.
    """

    def __init__(self, desk: Desk, connection: Connection, thread: int) -> None:
        self._desk, self._connection, self._thread = desk, connection, thread
        self._fabric = desk.fabric
        self._activity: Activity
        self._place: Sequence[Place] = ()  # where its program called for something last
        self._answered = True
        self._ended = False
        self._poller = select.poll()
        self._poller.register(connection.fileno(), select.POLLIN)
        self._poller.register(desk.lanes.fileno(), select.POLLIN)

    def run(self) -> Any:
        """Do what the rank says until its program ends; the activity's body.

        Raises what the rank raised, or RankGone.
        """
        activity = self._activity = self._fabric.kernel.me()
        activity.places = self.places
        results, works = self._desk.results, self._desk.works
        while not self._ended:
            message = self._receive()
            for work in message.copied:
                del results[work], works[work]
            self._place = message.place or self._place
            activity.alone = message.alone
            # A thread that waited for another one of its process stood still, though its clock does not know.
            activity.now, activity.host = max(message.now, self._fabric.kernel.now), message.host
            activity.polls, activity.read_at = message.polls, message.read_at
            self._answered = not message.answered
            getattr(self, f"do_{message.verb}")(*message.arguments)
            if not self._answered:
                self._reply(None)
        self._connection.close()

    def places(self, now: bool = False) -> Sequence[Place]:
        """Where the rank's program stood when it last called for something; with `now`, where it stands."""
        return self._desk.standing() if now or not self._place else self._place

    # --- the line ---------------------------------------------------------------------------------------------------

    def _receive(self) -> Message:
        """The next message. Others get the baton meanwhile only where the rank may wait for one of its own threads."""
        mine, slept = self._connection.fileno(), ""
        while True:
            wait = SILENT * 1000 if self._desk.num_lanes and not self._desk.take_turns else None
            ready = [descriptor for descriptor, _ in self._poller.poll(wait)]
            if mine in ready:
                break
            if ready:
                self._desk.accept()
                continue
            before, slept = slept, asleep(self._thread, self._desk.process)
            if slept and slept == before:
                self._fabric.kernel.stand_outside(self._has_come)
        try:
            return Message(*pickle.loads(self._connection.recv_bytes()))
        except (EOFError, ConnectionError) as error:
            raise RankGone from error

    def _has_come(self) -> bool:
        return self._connection.poll()

    def _reply(self, value: Any, *, raised: bool = False, now: float | None = None) -> None:
        self._answered = True
        activity, returned = self._activity, self._desk.returned
        freed = tuple(returned)
        del returned[: len(freed)]
        reply = Reply(raised, value, activity.now if now is None else now, activity.polls, freed)
        try:
            self._connection.send_bytes(pickle.dumps(tuple(reply), pickle.HIGHEST_PROTOCOL))
        except (BrokenPipeError, ConnectionError) as error:
            raise RankGone from error

    def _answer(self, ask: Callable[[], Any]) -> None:
        """Reply with what `ask` gives, or with what a program may catch."""
        try:
            value = ask()
        except (TimeoutError, RuntimeError, ValueError) as error:
            self._reply(error, raised=True)
        else:
            self._reply(value)

    # --- operations -------------------------------------------------------------------------------------------------

    def do_enter_group(self, number: int, name: str, ranks: tuple[int, ...], group_rank: int) -> None:
        self._desk.groups[number] = make_group(self._fabric, name, ranks, group_rank)

    def do_join_group(self, number: int) -> None:
        """Go on when all ranks of the group have made it."""
        group = self._desk.groups[number]
        self._fabric.kernel.wait(group.channel.join(group.group_rank))

    def do_launch(
        self,
        group: int,
        number: int,
        kind: str,
        items: Sequence[tuple[Sequence[Packed | PackedSparse], Sequence[Packed]]],
        op: str | None,
        root: int,
        moment: tuple[int, Mapping[str, int], bool],
    ) -> None:
        results: dict[int, Sequence[Tensor]] = {}
        call = Call(kind, [Item(self._tensors(a), self._tensors(b)) for a, b in items], op, root)
        call.take = results.__setitem__
        self._desk.results[number] = results
        handle = self._desk.groups[group]
        work = self._desk.works[number] = handle.launch(call, _never)
        self._desk.ops[number] = work.op
        channel, sequence = handle.channel, handle.sequence - 1
        what, origin = f"{kind} #{sequence} of group {channel.name}", Origin(moment[0], tuple(self._place), *moment[1:])
        self._desk.alignment.enter(channel, channel.size, sequence, what, self._activity.rank, origin)

    def do_post(self, group: int, number: int, packed: Packed, sends: bool, peer: int | None, tag: int) -> None:
        results: dict[int, Sequence[Tensor]] = {}
        self._desk.results[number] = results

        def take(data: Tensor) -> None:
            results[0] = (data,)

        (tensor,) = self._tensors([packed])
        work = self._desk.works[number] = self._desk.groups[group].post(tensor, sends, peer, tag, take)
        self._desk.ops[number] = work.op

    def _tensors(self, packed: Sequence[Packed | PackedSparse]) -> list[Tensor]:
        return [lend(self._desk.memory, one, self._desk.returned) for one in packed]

    def do_wait(self, number: int, timeout: float | None, noted: bool) -> None:
        """Wait for an operation; `noted` tells whether the rank computes nothing meanwhile."""
        work, activity = self._desk.works[number], self._activity

        def early(now: float) -> None:
            activity.early = None
            self._reply(self._outcome(number), now=now)

        activity.early = None if self._desk.take_turns else early
        try:
            work.wait(None if timeout is None else timedelta(seconds=timeout), noted=noted)
        except TimeoutError as error:
            self._reply(error, raised=True)
        finally:
            activity.early = None
        if not self._answered:
            self._reply(self._outcome(number))

    def do_stood(self, number: int, begin: float, end: float) -> None:
        """The rank's GPU computed nothing for a while, because of an operation."""
        op = self._desk.ops[number]
        self._activity.state.rank.log.blocked.append(Blocked(begin, end, op.key, self._activity.name, op.kind))

    def do_absent(self, number: int, timeout: float) -> None:
        """Which ranks do not enter a collective in time."""
        work = self._desk.works[number]
        try:
            work.wait(timedelta(seconds=timeout))
        except TimeoutError:
            self._reply(work.missing())
        else:
            self._reply([])

    def do_poll(self, number: int) -> None:
        done = self._desk.works[number].is_completed()
        self._reply(self._outcome(number) if done else None)

    def _outcome(self, number: int) -> Outcome:
        """How an operation has ended; one without results is forgotten."""
        desk = self._desk
        source, ended = desk.works[number].source, desk.works[number].ended
        found = {
            position: [packed_of(tensor, desk.results_region) for tensor in got]
            for position, got in desk.results[number].items()
            if got
        }
        if not found:
            del desk.results[number], desk.works[number]
        return Outcome(source, found, ended)

    # --- the rest of the world --------------------------------------------------------------------------------------

    def do_store(self, method: str, arguments: Sequence[Any]) -> None:
        self._answer(lambda: getattr(self._desk.store, method)(*arguments))

    def do_make(self, number: int, kind: str, arguments: Sequence[Any]) -> None:
        self._desk.objects.make(number, kind, arguments)

    def do_call(self, number: int, method: str, arguments: Sequence[Any]) -> None:
        self._answer(lambda: self._desk.objects.call(number, method, arguments))

    def do_begin(self) -> None:
        """A lane that takes turns begins when it is its turn."""

    def do_expect(self) -> None:
        """From now on the rank may wait for others in ways that its messages do not tell."""
        self._desk.num_lanes += 1

    def do_sleep(self, seconds: float) -> None:
        self._fabric.sleep(seconds)

    def do_sync(self) -> None:
        self._fabric.kernel.sync()

    def do_print(self, stream: str, text: str) -> None:
        self._desk.output(stream, text)

    def do_end(self, notes: Sequence[str] = ()) -> None:
        """The rank's program has ended; `notes` are what a reader of the results must know of how it ran."""
        self._ended = True
        self._fabric.notes += [note for note in notes if note and note not in self._fabric.notes]

    def do_raise(self, error: BaseException) -> None:
        raise error


def _never(group: Any) -> Any:
    raise AssertionError("a simulated group forwards nothing")
