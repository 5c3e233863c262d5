"""Runs a node on each card of the main machine that the main script leaves unused."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from geartrain.common.errors import GeartrainError
from geartrain.common.sharing import FAILS_AUDITS
from geartrain.pool.cards import idle_cards, read_card_use
from geartrain.pool.files import FileSource
from geartrain.pool.helper_node import HelperNode
from geartrain.pool.job_folder import JobFolder
from geartrain.pool.machine_folder import MachineFolder
from geartrain.pool.messages import Manifest

_POLL_SECONDS = 0.1
_MAX_STARTS = 3


@dataclass(frozen=True, kw_only=True)
class SpareCards:
    """Each node gets a copy of the job's files, like another machine, so that it writes nothing into the project.

    Attributes:
        use_file: Where the main script writes its `CardUse`.
        end_file: The main script's; see `script_environment`.
        on_failure: Gets a card, and why its node has failed.
    """

    cards: Sequence[str]
    manifest: Manifest
    source: FileSource
    stored: MachineFolder
    invite_file: Path
    use_file: Path
    end_file: Path
    on_failure: Callable[[str, str], None]

    async def run(self) -> None:
        """Wait for the main script's first step, and then help until its job is over or this is cancelled."""
        while (use := read_card_use(self.use_file)) is None:
            await asyncio.sleep(_POLL_SECONDS)
        async with asyncio.TaskGroup() as group:
            nodes = []
            unused = use.unused(self.cards)
            for card in await asyncio.to_thread(idle_cards, unused, num_own=len(self.cards) - len(unused)):
                nodes.append(group.create_task(self._help(card)))
            while not self.end_file.exists():
                await asyncio.sleep(_POLL_SECONDS)
            for node in nodes:  # the script may need the cards for what it does next
                node.cancel()

    async def _help(self, card: str) -> None:
        for _ in range(_MAX_STARTS):
            try:
                problem = await self._try_node(card)
            except (GeartrainError, OSError) as error:
                problem = self.stored.describe_error(error)
            if problem is None or self.end_file.exists():
                return
            self.on_failure(card, problem)
            if FAILS_AUDITS in problem:
                return

    async def _try_node(self, card: str) -> str | None:
        self.stored.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self.stored.open_job() as root:
            self.stored.make_room(self.manifest)
            node = HelperNode(JobFolder(root, self.manifest), self.stored.log_of(card), card)
            await node.unpack(self.source.copy, self.stored.kept_cache)
            return await node.wait(node.start(1, invite_file=self.invite_file))
