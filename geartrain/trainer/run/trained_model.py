"""The model of a finished training, which is built from the saved weights when it is first used."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import torch
from torch import nn

from geartrain.checkpoint.final_model import load_final_weights, read_final_weights, save_model
from geartrain.common.errors import ConfigurationError, OutputError
from geartrain.common.input_files import file_checksum
from geartrain.core.task.definition import Task

_MAX_BUFFER_BYTES = 2**26  # larger weights stay on disk until they are used; chosen


class SavedModel:
    """A picklable handle to a run's final model. It implements `ModelSource`.

    Args:
        folder: The weights, as the workers wrote them.
        in_memory: Read them now, because `folder` is temporary.
    """

    def __init__(self, task: Task, seed: int, folder: Path, *, in_memory: bool) -> None:
        self._task = task
        self._seed = seed
        self._folder = folder.absolute()
        self._checksum = file_checksum(folder / ".metadata")
        self._module: nn.Module | None = None
        self._buffer: io.BytesIO | None = None
        self._mapped: dict[str, Any] | None = None
        if in_memory and _saved_bytes(folder) > _MAX_BUFFER_BYTES:
            self._mapped = read_final_weights(folder, mapped=True)
        elif in_memory:
            self._buffer = io.BytesIO()
            torch.save(read_final_weights(folder), self._buffer)

    def load(self) -> nn.Module:
        if self._module is None:
            self._module = load_final_weights(self._task.build_model(self._seed), self._read_weights())
        return self._module

    def save(self, folder: Path) -> None:
        save_model(self._task, self.load(), folder)

    def _read_weights(self) -> dict[str, Any]:
        if self._mapped is not None:
            return self._mapped
        if self._buffer is not None:
            self._buffer.seek(0)
            return dict(torch.load(self._buffer, weights_only=True))
        if file_checksum(self._folder / ".metadata") != self._checksum:  # it holds a unique ID of the save
            raise OutputError(f"the weights of this run in {str(self._folder)!r} have been deleted or replaced")
        return read_final_weights(self._folder)


def _saved_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.glob("*.distcp"))


class ModelOnFirstNode:
    """The `ModelSource` of a node that has only some stages of a pipeline, or that saves through rank 0."""

    def load(self) -> nn.Module:
        raise ConfigurationError("this node does not have the whole model; use the model on the node of rank 0")

    def save(self, folder: Path) -> None:
        self.load()
