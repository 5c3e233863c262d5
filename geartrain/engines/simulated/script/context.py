"""The context of a rank that is a process of its own: what `geartrain.init()` gives under `geartrain simulate`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from typing import Any, Literal

import torch
import torch.distributed as dist

from geartrain.common.errors import StrategyError
from geartrain.common.seeding import stream_seed
from geartrain.common.torch_compat import enter_group
from geartrain.engines.simulated.compute import Pacer
from geartrain.engines.simulated.datagrams import SimulatedDatagrams
from geartrain.engines.simulated.script.group import BACKEND, RemoteGroup
from geartrain.engines.simulated.script.link import here, of_process, open_lane
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.trace.log import RankLog, Span
from geartrain.training.core.context import Context, Lane, Pending, Queue
from geartrain.training.core.control_plane import ControlPlane, Entry, Ledger
from geartrain.training.core.datagrams import Datagrams, Packets

_numbers = count()
_generations = count()


@dataclass(frozen=True)
class World:
    """What a rank knows of the run from the start. `pacer` draws how fast it computes."""

    placement: Placement
    rank: int
    seed: int
    pacer: Pacer


class _Far:
    """A thing that the kernel's process has for this rank; see `geartrain.engines.simulated.script.objects`."""

    def __init__(self, kind: str, *arguments: Any) -> None:
        self._number = next(_numbers)
        here().tell("make", self._number, kind, arguments)

    def call(self, method: str, *arguments: Any) -> Any:
        return here().ask("call", self._number, method, arguments)

    def tell(self, method: str, *arguments: Any) -> None:
        self.call(method, *arguments)


class _Known:
    """What this process knows of itself as a rank."""

    world: World
    context: RemoteContext | None = None


def enter_world(world: World) -> None:
    """This process is this rank."""
    _Known.world, _Known.context = world, None


def rank_context() -> Context | None:
    """The context of this process, None where it is no simulated rank.

    A new one when its default group is another than before.
    """
    if of_process() is None:
        return None
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    if _Known.context is None or _Known.context.workers is not dist.group.WORLD:
        _Known.context = RemoteContext(_Known.world, next(_generations))
    return _Known.context


class RemoteContext(Context):
    """See `Context`.

    Args:
        world: of this rank.
        generation: a number that all ranks give alike, and no other context has.
    """

    role = "worker"
    meta = False

    def __init__(self, world: World, generation: int) -> None:
        placement = world.placement
        self.rank, self.seed = world.rank, world.seed
        self.world_size = self.num_workers = placement.num_ranks
        self.nodes = placement.nodes
        self.device = torch.device("cpu")
        self._scope = f"script-{generation}-"
        self._changes, self._log = _Far("changes"), _Far("log")
        self.clock, self.trace = _Clock(), _Trace(self._log)
        self._generators: dict[str, torch.Generator] = {}
        self._shared: dict[str, torch.Tensor] = {}
        self._pacer = world.pacer
        self.control_plane = _ControlPlane(self, self._generators, self._log, world.pacer)
        self._num_groups = self._num_datagrams = 0
        default = dist.group.WORLD
        assert default is not None, "it was made before"
        self.workers = default
        self.everyone = self._enter("everyone", tuple(range(self.world_size)))

    def _enter(self, name: str, ranks: tuple[int, ...]) -> RemoteGroup:
        group = RemoteGroup(self._scope + name, ranks, ranks.index(self.rank))
        enter_group(group, self._scope + name, BACKEND, ranks)
        return group

    def rng(self, purpose: str) -> torch.Generator:
        generator = self._generators.get(purpose)
        if generator is None:
            generator = self._generators[purpose] = torch.Generator()
            generator.manual_seed(stream_seed(self.seed, self.rank, purpose))
        return generator

    def group(self, ranks: Sequence[int]) -> dist.ProcessGroup | None:
        self._num_groups += 1
        return self._enter(f"group-{self._num_groups}", tuple(ranks)) if self.rank in ranks else None

    def spawn(self, fn: Callable[[], None], name: str, *, daemon: bool = False) -> Lane:
        return _Lane(self._changes, fn, name, daemon)

    def queue(self) -> Queue:
        return _Queue()

    def wait_any(self, pending: Sequence[Pending], deadline: float | None = None) -> int | None:
        while True:
            seen = self._changes.call("seen")
            ready = next((position for position, item in enumerate(pending) if item.ready()), None)
            if ready is not None:
                return ready
            if not self._changes.call("wait", seen, deadline):
                return next((position for position, item in enumerate(pending) if item.ready()), None)

    def recv_any(self, buffer: torch.Tensor, group: dist.ProcessGroup, tag: int = 0) -> int:
        work: Any = group.recv_anysource([buffer], tag)
        work.wait()
        return int(work.source_rank())

    def datagrams(self, size: int) -> Datagrams:
        self._num_datagrams += 1
        return _Datagrams(f"{self._scope}datagrams-{self._num_datagrams}")

    def shared(self, name: str, like: torch.Tensor) -> torch.Tensor:
        if name not in self._shared:
            self._shared[name] = like.detach().clone()
        return self._shared[name]

    def machine_memory(self, like: torch.Tensor) -> torch.Tensor:
        raise StrategyError("workers share memory in `compare --task` only, not in a script")

    def mark_step(self, step: int, phase: Literal["begin", "end"], **values: Any) -> None:
        link = here()
        if phase == "begin":
            link.stood_still = _nothing  # its pace is drawn once a step from here on
            self._pacer.draw()
            self._log.tell("begin_step", step, values)
        else:
            link.activity.host = link.activity.now
            self._log.tell("end_step", values)


def _nothing() -> None:
    return


class _Clock:
    def now(self) -> float:
        return here().activity.now

    def sleep(self, seconds: float) -> None:
        here().ask("sleep", seconds)


class _Trace:
    def __init__(self, log: _Far) -> None:
        self._log = log

    @contextmanager
    def span(self, name: str) -> Iterator[None]:
        activity = here().activity
        begin = activity.now
        try:
            yield
        finally:
            self._log.tell("span", Span(begin, activity.now, name, activity.name))

    def count(self, name: str, value: float) -> None:
        self._log.tell("count", name, value)


class _Queue(Queue):
    """Items stay in this process; the kernel knows how many there are, and when."""

    def __init__(self) -> None:
        self._far = _Far("queue")
        self._items: dict[int, Any] = {}

    def put(self, item: Any) -> None:
        number = next(_numbers)
        self._items[number] = item
        self._far.tell("put", number)

    def get(self, deadline: float | None = None) -> Any:
        return self._items.pop(self._far.call("get", deadline))

    def ready(self) -> bool:
        return bool(self._far.call("ready"))


class _Lane(Lane):
    """A thread that takes turns with the rank's other lanes; its end is one entry in a queue."""

    def __init__(self, changes: _Far, fn: Callable[[], None], name: str, daemon: bool) -> None:
        self.name = name
        self._fn, self._daemon = fn, daemon
        self._ended = _Far("queue")
        self._over = False
        link = here()
        link.shared.take_turns = True
        now, grad = link.activity.now, torch.is_grad_enabled()
        opened = threading.Event()

        def run() -> None:
            own = open_lane(name, daemon=daemon, takes_turns=True, now=now)
            opened.set()
            own.ask("begin")
            try:
                with torch.set_grad_enabled(grad):
                    fn()
                self._ended.tell("put", 0)
                changes.tell("notify")
                own.ask("end")
            except BaseException as error:
                own.fail(error)
            finally:
                own.close()

        threading.Thread(target=run, name=name, daemon=True).start()
        opened.wait()

    def join(self) -> None:
        if not self._over:
            self._ended.call("get", None)
            self._over = True

    def ready(self) -> bool:
        return self._over or bool(self._ended.call("ready"))


class _Datagrams(Datagrams):
    room = SimulatedDatagrams.room
    reliable = True

    def __init__(self, name: str) -> None:
        self._far = _Far("packets", name)

    def send(self, targets: Sequence[int], packets: Packets) -> None:
        self._far.tell("send", tuple(targets), packets)

    def receive(self, deadline: float | None = None, enough: int = 1) -> list[Packets]:
        found: list[Packets] = self._far.call("receive", deadline, enough)
        return found

    @contextmanager
    def operation(self, kind: str, size: int, ranks: Sequence[int]) -> Iterator[None]:
        self._far.call("begin", kind, size, tuple(ranks))
        yield
        self._far.call("end")


class _Ledger(Ledger):
    def __init__(self, name: str) -> None:
        self._far = _Far("ledger", name)

    def post(self, entry: Entry) -> None:
        self._far.call("post", entry)

    def read(self) -> list[Entry]:
        found: list[Entry] = self._far.call("read")
        return found

    def wait(self) -> list[Entry]:
        found: list[Entry] = self._far.call("wait")
        return found


class _ControlPlane(ControlPlane):
    virtual = True

    def __init__(self, ctx: Context, generators: dict[str, torch.Generator], log: _Far, pacer: Pacer) -> None:
        self._ctx, self._generators, self._log, self._pacer = ctx, generators, log, pacer

    def ledger(self, name: str) -> Ledger:
        return _Ledger(name)

    def random_state(self) -> dict[str, Any]:
        streams = {purpose: generator.get_state() for purpose, generator in self._generators.items()}
        return {"streams": streams, "pace": self._pacer.state()}

    def load_random_state(self, state: Mapping[str, Any]) -> None:
        for purpose, stream in state["streams"].items():
            self._ctx.rng(purpose).set_state(stream)
        self._pacer.load_state(state["pace"])

    def go_on_at(self, moment: float) -> None:
        here().ask("sleep", moment - here().activity.now)

    def written(self) -> RankLog:
        found: RankLog = self._log.call("written")
        return found

    def link_bytes(self) -> dict[str, float]:
        found: dict[str, float] = self._log.call("link_bytes")
        return found
