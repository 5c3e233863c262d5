"""Notices that a checkpoint of the Hugging Face `Trainer` is incomplete, as after a crash or on a full disk."""

from __future__ import annotations

import json
import logging
import re
import zipfile
from pathlib import Path

from safetensors import SafetensorError, safe_open

from geartrain.common.errors import ConfigurationError

logger = logging.getLogger(__name__)

_STATE = "trainer_state.json"  # the Trainer writes it last
_NAME = re.compile(r"checkpoint-(\d+)")


def whole_checkpoint(checkpoint: str, *, may_be_earlier: bool) -> str:
    """Return `checkpoint`, or if it is damaged, the last whole one before it.

    Raises:
        ConfigurationError: If there is none, or if the user has asked for this very one.
    """
    folder = Path(checkpoint)
    damaged = _find_damaged_file(folder) if folder.is_dir() else None
    if damaged is None:
        return checkpoint
    earlier = next((each for each in _earlier_checkpoints(folder) if _find_damaged_file(each) is None), None)
    if earlier is None:
        raise ConfigurationError(
            "{} is incomplete or damaged, and the training has no earlier checkpoint that is whole.\n"
            "  restore that file, or start again without resuming",
            damaged,
        )
    if not may_be_earlier:
        raise ConfigurationError(
            "{} is incomplete or damaged.\n  restore that file, or resume from {}", damaged, earlier
        )
    logger.warning("%s is incomplete or damaged, so the training continues from %s", damaged, earlier.name)
    return str(earlier)


def _find_damaged_file(folder: Path) -> Path | None:
    files = sorted(folder.iterdir())
    if _NAME.fullmatch(folder.name):
        files.append(folder / _STATE)
    return next((path for path in files if not _is_whole(path)), None)


def _is_whole(path: Path) -> bool:
    try:
        if path.suffix == ".safetensors":
            with safe_open(path, framework="pt"):  # it compares the header with the file's length
                return True
        if path.name == _STATE:
            json.loads(path.read_bytes())
    except (SafetensorError, ValueError, FileNotFoundError):
        return False
    is_archive = path.name in ("optimizer.pt", "scheduler.pt", "scaler.pt", "pytorch_model.bin", "rng_state.pth")
    return not is_archive or zipfile.is_zipfile(path)


def _earlier_checkpoints(folder: Path) -> list[Path]:
    """Return them from the last one on, without those that another experiment has left in the same place."""
    steps = {each: int(match[1]) for each in folder.parent.iterdir() if (match := _NAME.fullmatch(each.name))}
    earlier = [each for each in steps if steps[each] < steps.get(folder, 0) and each.is_dir()]
    if _is_whole(folder / _STATE):
        history = _history(folder)
        earlier = [each for each in earlier if _is_whole(each / _STATE) and history.startswith(_history(each))]
    return sorted(earlier, key=steps.__getitem__, reverse=True)


def _history(folder: Path) -> str:
    return "".join(map(json.dumps, json.loads((folder / _STATE).read_bytes()).get("log_history", ())))
