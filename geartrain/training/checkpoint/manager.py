"""Checkpoints: what every rank needs to go on as if nothing had happened, written with `torch.distributed.checkpoint`.

Every rank writes apart (`no_dist`): its state is its own, and planning together would send messages that a run without
checkpoints does not send. A checkpoint is made after a step of all workers. They come together for it, which is the one
thing that it costs in virtual time; for a method whose workers are steps apart that is part of the run. It is written
under another name and renamed by rank 0 when all are done, so a run that is killed leaves the last complete one; the
last two are kept, with a checksum of every file, so that a damaged one is noticed and the one before it used. A run
that goes on has its clock go on from the checkpoint's moment. The files are those of `checkpoint_files`.
"""

from __future__ import annotations

import pickle
import random
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from geartrain.common.errors import ConfigurationError, OutputError
from geartrain.common.write import make_folder, used_alone, write_together, writing
from geartrain.perf.capture.accounting import uncharged
from geartrain.perf.trace.files import sealed
from geartrain.perf.trace.joining import Cutter
from geartrain.training.checkpoint.files import (
    FORMAT,
    INFO,
    LOG,
    checksum_of,
    checksums,
    complete,
    forget,
    part_path,
    rank_folder,
    remove,
    unfinished,
)
from geartrain.training.checkpoint.files import Saved as Saved
from geartrain.training.checkpoint.files import checkpoints as checkpoints
from geartrain.training.checkpoint.files import last_sound as last_sound
from geartrain.training.checkpoint.files import latest as latest
from geartrain.training.checkpoint.files import read_info as read_info
from geartrain.training.checkpoint.files import whole_record as whole_record
from geartrain.training.core.context import Context
from geartrain.training.core.control_plane import CHECKPOINT, LOST
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.worker import Service

_NONE: Mapping[str, str] = {}

KEPT = 2
"""Complete checkpoints that stay: one could be found damaged."""


@dataclass(frozen=True, kw_only=True)
class Checkpoints:
    """Where a run leaves checkpoints, and from which one it goes on.

    Args:
        folder: of this run alone.
        every: steps between two; 0 writes none.
        resume: the checkpoint to go on from, see `latest`; None starts anew, and forgets those in the folder.
        moment: on the run's clock at which it goes on; None: that of the checkpoint.
    """

    folder: Path
    every: int = 0
    resume: Path | None = None
    moment: float | None = None

    def __post_init__(self) -> None:
        if self.every < 0:
            raise ConfigurationError(f"a checkpoint every {self.every} steps cannot be; give 1 or more")
        # Ranks may be processes with another current folder.
        object.__setattr__(self, "folder", self.folder.absolute())
        object.__setattr__(self, "resume", self.resume.absolute() if self.resume else None)


class Keeper:
    """One rank's part in saving a run, and in going on from where it was saved.

    Args:
        plan: where and when.
        run: what makes this run itself: strategy, task, seed, ...; another one's checkpoint is refused.
        ctx: of the rank.
        strategy: regroups the state for another number of workers.

    Attributes:
        moment_saved: on the run's clock, of the checkpoint that it goes on from; 0 where it starts anew.
    """

    def __init__(self, plan: Checkpoints, run: dict[str, Any], ctx: Context, strategy: Strategy) -> None:
        if ctx.meta:
            raise ConfigurationError("a timing-only run (meta=True) has no state to save; leave out the checkpoints")
        self._plan, self._run, self._ctx, self._strategy = plan, run, ctx, strategy
        self._saved = read_info(plan.resume) if plan.resume else None
        if self._saved:
            self._saved.check(run, strategy, ctx.num_workers, ctx.world_size - ctx.num_workers)
            self._saved.check_files(ctx.rank if self.same_workers else None)
        self._ledger = ctx.control_plane.ledger(CHECKPOINT)
        self._said: dict[tuple[str, int], set[int]] = defaultdict(set)
        self._present = set(range(ctx.world_size))
        self._state_sums: dict[int, dict[str, str]] = defaultdict(dict)
        self._log_sums = dict(self._saved.log) if self._saved and self.same_workers else {}
        self._process = self._saved.process + 1 if self._saved else 0
        self.moment_saved = self._saved.moment if self._saved else 0.0
        self._begins = self.moment_saved if plan.moment is None else plan.moment
        self._cutter = Cutter(self._process, self._begins)
        self._saves = plan.every > 0 or ctx.control_plane.elastic
        self._held = ExitStack()
        if ctx.rank == 0 and self._saves:
            make_folder(plan.folder)
            self._held.enter_context(used_alone(plan.folder))
            with writing(plan.folder):
                forget(plan.folder, self._saved.step if self._saved else 0)

    def close(self) -> None:
        """Let others write to the folder."""
        self._held.close()

    @property
    def first_step(self) -> int:
        """The step to go on with."""
        return self._saved.step if self._saved else 0

    @property
    def same_workers(self) -> bool:
        """Whether as many workers go on as saved."""
        return self._saved is None or self._saved.num_workers == self._ctx.num_workers

    def due(self, steps: int) -> bool:
        """Whether a checkpoint belongs after so many steps."""
        return self._plan.every > 0 and steps % self._plan.every == 0

    def load(self) -> dict[str, Any] | None:
        """A worker's state to go on from: what it gave to `save`; None when the run starts anew.

        For another number of workers, "worker" is regrouped and all else that of worker 0.
        """
        if self._saved is None:
            return None
        rank = self._ctx.rank
        with uncharged():
            if self.same_workers:
                return dict(_read(self._saved, rank))
            states = _States(self._saved)
            state = dict(states[0], random=states[rank]["random"] if rank < len(states) else None)
            workers = _Parts(states)
            state["worker"] = self._strategy.reshard_state(workers, rank, self._ctx.num_workers)
            return state

    def go_on(self, random_state: Mapping[str, Any] | None) -> None:
        """All ranks: random streams as they were, and the clock. Call it when all else is loaded."""
        if random_state is not None:
            with uncharged():
                _load_random(self._ctx, random_state)
        if self._begins > 0:
            self._ctx.control_plane.go_on_at(self._begins)

    def save(self, steps: int, state: Callable[[], dict[str, Any]]) -> None:
        """All workers, after the same step: come together and save; `state` is asked when nobody is in a step."""
        with uncharged():
            self._say("ready", steps)
            self._until("ready", steps)
            self._write(steps, state())
            self._until("saved", steps)
            if self._ctx.rank == min(self._present):
                self._complete(steps)
            self._state_sums.pop(steps, None)

    def attend(self, service: Service) -> None:
        """A service: load what it was, and save it, in a lane, whenever the workers save."""
        if self._saved is not None:
            rank = self._saved.num_workers + self._ctx.rank - self._ctx.num_workers
            with uncharged():
                state = _read(self._saved, rank)
                service.load_state_dict(state["service"])
            self.go_on(state["random"])
        else:
            self.go_on(None)
        if self._saves:
            self._ctx.spawn(lambda: self._keep(service), "checkpoints", daemon=True)

    def _keep(self, service: Service) -> None:
        steps = self.first_step
        with uncharged():
            while True:
                steps = self._next_ready(steps)
                self._write(steps, {"service": service.state_dict()})
                self._until("saved", steps)

    def _say(self, word: str, steps: int, state: Mapping[str, str] = _NONE, log: Mapping[str, str] = _NONE) -> None:
        """Tell all ranks of a word, and of the checksums of what this one has written."""
        self._ledger.post([word, steps, self._ctx.rank, dict(state), dict(log)])

    def _until(self, word: str, steps: int) -> None:
        """Until all who are there, of the workers or (once they save) of all ranks, have said a word."""
        while not self._all_said(word, steps):
            self._hear()

    def _next_ready(self, after: int) -> int:
        """Until all workers are ready to save after some later step: that one."""
        while True:
            ready = [steps for word, steps in self._said if word == "ready" and steps > after]
            if ready and self._all_said("ready", min(ready)):
                return min(ready)
            self._hear()

    def _all_said(self, word: str, steps: int) -> bool:
        needed = {rank for rank in self._present if word == "saved" or rank < self._ctx.num_workers}
        return needed <= self._said[word, steps]

    def _hear(self) -> None:
        for entry in self._ledger.wait():
            if entry[0] == LOST:
                self._present.discard(entry[1])
                continue
            word, steps, rank, state, log = entry
            self._said[word, steps].add(rank)
            self._state_sums[steps].update(state)
            self._log_sums.update(log)

    def _write(self, steps: int, state: dict[str, Any]) -> None:
        from geartrain.training.checkpoint.serialization import write_state  # as in `_read`

        ctx, folder = self._ctx, self._plan.folder
        checkpoint = unfinished(folder, steps)
        mine, part = rank_folder(checkpoint, ctx.rank), part_path(folder / LOG, steps, ctx.rank)
        with _no_remains(mine):
            write_state(mine, {**state, "random": _random(ctx)})
            with writing(part):
                part.parent.mkdir(parents=True, exist_ok=True)
            written = self._cutter.cut(ctx.control_plane.written(), ctx.control_plane.link_bytes())
            write_together({part: pickle.dumps(written)})
        self._say("saved", steps, checksums(mine, checkpoint), {part.name: checksum_of(part)})

    def _complete(self, steps: int) -> None:
        """The first rank that is there, when all have written: say what it is of, and give it its name."""
        info = {
            "format": FORMAT,
            "step": steps,
            "run": self._run,
            "num_workers": sum(rank < self._ctx.num_workers for rank in self._present),
            "num_services": self._ctx.world_size - self._ctx.num_workers,
            "ranks": sorted(self._present),
            "moment": self._ctx.clock.now(),
            "process": self._process,
            "state": self._state_sums[steps],
            "log": self._log_sums,
        }
        folder, checkpoint = self._plan.folder, unfinished(self._plan.folder, steps)
        write_together({checkpoint / INFO: sealed(info)})
        with writing(complete(folder, steps)):
            checkpoint.rename(complete(folder, steps))
            for old in checkpoints(folder)[:-KEPT]:
                remove(old)


def _read(saved: Saved, rank: int) -> dict[str, Any]:
    """What a rank has saved."""
    # Imported here: it loads what takes as long as PyTorch itself, and most runs save nothing.
    from geartrain.training.checkpoint.serialization import read_state

    state: dict[str, Any] = read_state(saved.folder_of(rank))
    return state


@contextmanager
def _no_remains(folder: Path) -> Iterator[None]:
    """Where writing fails, take away what was written: on a full disk others need the room."""
    try:
        yield
    except OutputError:
        shutil.rmtree(folder, ignore_errors=True)
        raise


class _States(Sequence[dict[str, Any]]):
    """The states that workers saved, each read when it is looked at."""

    def __init__(self, saved: Saved) -> None:
        self._saved = saved

    def __len__(self) -> int:
        return self._saved.num_workers

    def __getitem__(self, rank: Any) -> Any:
        if not 0 <= rank < len(self):
            raise IndexError(rank)
        return _read(self._saved, rank)


class _Parts(Sequence[dict[str, Any]]):
    """What the strategy's workers made of their states."""

    def __init__(self, states: _States) -> None:
        self._states = states

    def __len__(self) -> int:
        return len(self._states)

    def __getitem__(self, rank: Any) -> Any:
        return self._states[rank]["worker"]


def _random(ctx: Context) -> dict[str, Any]:
    state = {
        "upkeep": ctx.control_plane.random_state(),
        "python": random.getstate(),
        "numpy": np.random.get_state(),
        "torch": torch.get_rng_state(),
    }
    if ctx.device.type == "cuda":
        state["cuda"] = torch.cuda.get_rng_state(ctx.device)
    return state


def _load_random(ctx: Context, state: Mapping[str, Any]) -> None:
    ctx.control_plane.load_random_state(state["upkeep"])
    random.setstate(state["python"])
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"])
    if ctx.device.type == "cuda" and "cuda" in state:
        torch.cuda.set_rng_state(state["cuda"], ctx.device)
