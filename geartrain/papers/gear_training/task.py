"""`ItemEncoderTask`, a task whose model encodes items that recur in many samples."""

from __future__ import annotations

from typing import Any

from torch import nn

from geartrain.common.errors import TaskError, UnknownNameError
from geartrain.papers.gear_training.workload import trace_item_task
from geartrain.simulator.workload.spec import Workload
from geartrain.training.task.definition import Task
from geartrain.training.task.kind import TaskKind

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

    def trace_workload(self, seed: int) -> Workload:
        """Return the costs of a step for predictions, with those of the encoder and how often the items recur."""
        return trace_item_task(self, self.find_encoder, seed)
