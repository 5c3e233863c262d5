"""A machine's NVIDIA GPUs, by their names in CUDA_VISIBLE_DEVICES, and which of them a script leaves unused."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel, ValidationError

from geartrain.pool.environment import CARD_USE_VARIABLE

_VISIBLE = "CUDA_VISIBLE_DEVICES"


@dataclass(frozen=True)
class _ListedCard:
    model: str
    uuid: str


class CardUse(BaseModel):
    """What the main script has done with the cards by its first optimizer step.

    Attributes:
        picked: The cards that it has chosen by setting CUDA_VISIBLE_DEVICES, if it has.
        has_memory: For each card that it sees, whether it holds memory there. Empty if it has not started CUDA.
        is_distributed: Whether it has other processes, whose cards are unknown.
    """

    picked: list[str] | None = None
    has_memory: list[bool] = []
    is_distributed: bool = False

    def unused(self, cards: Sequence[str]) -> list[str]:
        """Return those of the cards with which it was started that it certainly does not need."""
        seen = cards if self.picked is None else self.picked
        if self.is_distributed or len(self.has_memory) not in (0, len(seen)):  # it may have picked after CUDA's start
            return []
        used = self.picked or [card for card, has_memory in zip(seen, self.has_memory, strict=False) if has_memory]
        return [card for card in cards if card not in used] if used and set(used) <= set(cards) else []


def visible_cards() -> list[str]:
    """Return the cards that a process would see if it were started now."""
    count = len(_list_cards())
    visible = os.environ.get(_VISIBLE)
    return [str(index) for index in range(count)] if visible is None else _parse_names(visible)[:count]


def idle_cards(cards: Sequence[str], *, num_own: int) -> list[str]:
    """Return those on which no program computes, as far as the driver tells. The main script has `num_own` others."""
    listed = _list_cards()
    computing = _nvidia_smi("--query-compute-apps=gpu_uuid", "--format=csv,noheader").splitlines()
    busy = {card.uuid for card in listed if card.uuid in computing}
    if len({card.model for card in listed}) > 1 and os.environ.get("CUDA_DEVICE_ORDER") != "PCI_BUS_ID":
        # CUDA then numbers them by speed, unlike nvidia-smi, so only the number of busy cards can be compared.
        return list(cards) if len(busy) <= num_own else []
    uuids = {str(index): card.uuid for index, card in enumerate(listed)}
    return [card for card in cards if not any(uuid.startswith(uuids.get(card) or card) for uuid in busy)]


def card_use_variables(path: Path) -> dict[str, str]:
    """Return the environment with which a script writes its `CardUse` to `path`."""
    return {CARD_USE_VARIABLE: f"{os.environ.get(_VISIBLE, 'all')}:{path}"}


def write_card_use() -> None:
    """Call in the script, at its first optimizer step. By then, a forward and a backward pass have run."""
    import torch

    given, _, path = os.environ[CARD_USE_VARIABLE].partition(":")
    visible = os.environ.get(_VISIBLE, "all")
    count = torch.cuda.device_count() if torch.cuda.is_initialized() else 0
    use = CardUse(
        picked=None if visible == given else _parse_names(visible),
        has_memory=[torch.cuda.max_memory_allocated(index) > 0 for index in range(count)],
        is_distributed=int(os.environ.get("WORLD_SIZE", "1")) > 1,
    )
    Path(path).write_text(use.model_dump_json())


def read_card_use(path: Path) -> CardUse | None:
    """Return what `write_card_use` has written, once that is complete."""
    with suppress(OSError, ValidationError):
        return CardUse.model_validate_json(path.read_bytes())
    return None


def _parse_names(visible: str) -> list[str]:
    return [name.strip() for name in visible.split(",") if name.strip() not in ("", "-1")]


def _list_cards() -> list[_ListedCard]:
    lines = re.findall(r"^GPU \d+: *(.*?)(?: \(UUID: (\S+)\))?$", _nvidia_smi("-L"), re.MULTILINE)
    return [_ListedCard(model, uuid) for model, uuid in lines]


def _nvidia_smi(*arguments: str) -> str:
    try:
        return subprocess.run(["nvidia-smi", *arguments], capture_output=True, text=True, timeout=10, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return ""
