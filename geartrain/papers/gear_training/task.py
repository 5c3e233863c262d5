"""`ItemEncoderTask`, a task whose model encodes items that recur in many samples."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import nn

from geartrain.common.errors import TaskError, UnknownNameError
from geartrain.core.model.side_effects import override_attributes
from geartrain.core.task.definition import Task
from geartrain.core.task.kind import TaskKind
from geartrain.papers.gear_training.item_encoder import chunk_size_of, find_item_ids
from geartrain.papers.gear_training.workload import trace_item_task
from geartrain.simulator.workload.spec import Workload

ITEM_ENCODER_TASKS = TaskKind(
    description="a task with an item encoder",
    example="packages-recommend or a geartrain.ItemEncoderTask",
    strategies=("ddp", "cached_gear"),
    exclusive=False,
)


class ItemEncoderTask(Task):
    """A `Task` whose model has an expensive submodule that encodes items, such as products by their images.

    The encoder is called like an `nn.Embedding`. Its one argument is an int64 tensor of item ids, of any shape, and it
    looks up or loads their features itself. It returns one tensor of shape `(*ids.shape, ...)`, in which an item's
    encoding does not depend on the other ids. `ItemEncoder` makes one of an ordinary model. `cached_gear` reuses
    these encodings. To other strategies, this is an ordinary task.

    Args:
        encoder: The name of that submodule, as in `model.named_modules()`.
        **arguments: Those of `Task`.

    Raises:
        TaskError: If an argument is invalid.
    """

    kind = ITEM_ENCODER_TASKS
    takes_user_model = True
    encoder: str

    def __init__(self, *, encoder: str, **arguments: Any) -> None:
        if not isinstance(encoder, str) or not encoder:
            raise TaskError("ItemEncoderTask: encoder must be the name of a submodule, like encoder='items'")
        object.__setattr__(self, "encoder", encoder)  # a subclass may be a frozen dataclass of options
        super().__init__(**arguments)

    def find_encoder(self, model: nn.Module) -> nn.Module:
        """Return the encoder of `model`. Raises `UnknownNameError` if it has no such submodule."""
        modules: dict[str, nn.Module] = dict(model.named_modules(remove_duplicate=False))
        if self.encoder not in modules:
            raise UnknownNameError("submodule for the task's encoder", self.encoder, [name for name in modules if name])
        return modules[self.encoder]

    def dry_run_context(self, model: nn.Module) -> AbstractContextManager[None]:
        """Encode one chunk of a larger call, and repeat its rows. A loss may score the whole catalog."""
        encoder = self.find_encoder(model)
        encode = encoder.forward
        chunk_size = chunk_size_of(encoder)

        def encode_one_chunk(*args: Any, **kwargs: Any) -> Any:
            ids = find_item_ids(args, kwargs)
            if ids is not None:
                distinct, positions = torch.unique(ids, return_inverse=True)
                if len(distinct) > chunk_size:
                    return encode(distinct[:chunk_size])[positions % chunk_size]
            return encode(*args, **kwargs)

        return override_attributes(encoder, {"forward": encode_one_chunk})

    def trace_workload(self, seed: int) -> Workload:
        """Return the costs of a step for predictions, with those of the encoder and how often the items recur."""
        return trace_item_task(self, self.find_encoder, seed)
