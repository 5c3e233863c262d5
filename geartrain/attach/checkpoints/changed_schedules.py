"""Continues a saved learning-rate schedule after the script has changed it."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from geartrain.attach.schedules import Schedules
from geartrain.core.optim.hyperparameters import format_setting


def apply_changes(saved: Schedules, before: Schedules, now: Schedules) -> tuple[Schedules, list[str]]:
    """Return `saved` with the settings that the script has changed, and a description of each change.

    A learning rate keeps its position in the schedule: it is multiplied by the ratio of the initial ones.

    Args:
        saved: The schedules in a checkpoint.
        before, now: Those before the first step, when the checkpoint's run began and in this script.
    """
    changes: list[str] = []
    merged: Schedules = _merge(saved, before, now, "", changes)
    optimizers = zip(merged["optimizers"], saved["optimizers"], before["optimizers"], now["optimizers"], strict=True)
    for groups in optimizers:
        for group, saved_group, old, new in zip(*groups, strict=False):  # the script may have added some
            old_rate = old.get("initial_lr", old.get("lr"))
            if old_rate and "lr" in saved_group:
                group["lr"] = saved_group["lr"] * (new.get("initial_lr", new["lr"]) / old_rate)
    return merged, list(dict.fromkeys(changes))


def _merge(saved: Any, before: Any, now: Any, name: str, changes: list[str]) -> Any:
    if format_setting(before) == format_setting(now):
        return saved
    versions = (saved, before, now)
    if all(isinstance(each, Mapping) for each in versions) and before.keys() == now.keys():
        merged = copy.copy(saved)
        for key in saved.keys() & now.keys():
            merged[key] = _merge(saved[key], before[key], now[key], str(key), changes)
        return merged
    if all(isinstance(each, list) for each in versions) and len(saved) == len(before) == len(now):
        return [_merge(*items, name, changes) for items in zip(*versions, strict=True)]
    if not name.startswith("_") and name not in ("initial_lr", "base_lrs"):  # they only repeat the learning rate
        changes.append(f"{name} from {format_setting(before)} to {format_setting(now)}")
    return now
