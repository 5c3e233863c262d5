"""`ItemEncoder`, which lets an ordinary text or image model be called with item ids."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import chain
from typing import Any, Self

from torch import Tensor, nn

from geartrain.common.errors import TaskError
from geartrain.training.task.dry_run import is_batch_norm

Inputs = Tensor | Mapping[str, Tensor]


class ItemEncoder(nn.Module):
    """Maps item ids of any shape to encodings of shape `(*ids.shape, ...)`, by running `module` on their features.

    It is the encoder that an `ItemEncoderTask` needs. Each distinct item of a call is encoded once, under any strategy.
    It starts in training mode, but batch norm always uses its running statistics, so that an item's encoding does not
    depend on the other items.

    Args:
        module: A model such as one of torchvision, timm or Transformers.
        features: A tensor with a row for each item, which is the argument of `module`; or a mapping of such tensors,
            as a tokenizer returns, which are its keyword arguments; or a function that loads either for a list of ids.
            They are not part of the model's state, and only the rows in use are copied to its device.
        pool: Maps the output of `module` to a tensor with a row for each item. By default, a tensor is used as it is.
            Of a Transformers model, `last_hidden_state` is averaged over the pixels or the unpadded tokens.

    Raises:
        TaskError: If an argument is invalid. A call raises it for an id without features, or if the output has no row
            for each item.

    Example:
        >>> import torch
        >>> encoder = ItemEncoder(nn.Linear(5, 3), features=torch.randn(100, 5))
        >>> encoder(torch.tensor([[7, 99], [7, 0]])).shape
        torch.Size([2, 2, 3])
    """

    def __init__(
        self,
        module: nn.Module,
        features: Inputs | Callable[[list[int]], Inputs],
        *,
        pool: Callable[[Any], Tensor] | None = None,
    ) -> None:
        super().__init__()
        if not isinstance(module, nn.Module):
            raise TaskError(f"ItemEncoder: module is a {type(module).__name__}; give a torch.nn.Module")
        self.module = module
        self._features = _Features(features)
        self._pool = pool
        self.train()  # from_pretrained returns a model in eval mode

    def train(self, mode: bool = True) -> Self:
        """Set the mode of all layers but batch norm."""
        super().train(mode)
        for layer in self.modules():
            if is_batch_norm(layer):
                layer.eval()
        return self

    def forward(self, ids: Tensor) -> Tensor:
        """Return the encodings of the int64 `ids`."""
        distinct, positions = ids.unique(return_inverse=True)
        inputs = self._features.load(distinct.tolist())
        device = next(chain(self.parameters(), self.buffers()), ids).device
        mask = None
        if isinstance(inputs, Tensor):
            output = self.module(inputs.to(device))
        else:
            arguments = {name: tensor.to(device) for name, tensor in inputs.items()}
            mask = arguments.get("attention_mask")
            output = self.module(**arguments)

        encodings = self._pool(output) if self._pool else _mean_pool(output, mask)
        if not isinstance(encodings, Tensor) or encodings.shape[:1] != distinct.shape:
            returned = getattr(encodings, "shape", type(encodings).__name__)
            raise TaskError(
                f"ItemEncoder needs a tensor with a row for each of {len(distinct)} item(s), but got {returned}.\n"
                "  select it from the module's output, as in pool=lambda output: output.text_embeds"
            )
        rows = encodings.index_select(0, positions.flatten().to(encodings.device))
        return rows.view(*ids.shape, *encodings.shape[1:])


class _Features:
    """The features of all items. Copies of a model share them, since they may be far larger than its weights."""

    def __init__(self, source: Inputs | Callable[[list[int]], Inputs]) -> None:
        if not callable(source):
            _check_inputs(source, "is")
        self._source = source

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def load(self, ids: list[int]) -> Inputs:
        if isinstance(self._source, Tensor):
            return _select_rows(self._source, ids)
        if isinstance(self._source, Mapping):
            return {name: _select_rows(tensor, ids) for name, tensor in self._source.items()}
        inputs = self._source(ids)
        _check_inputs(inputs, "returned")
        return inputs


def _select_rows(features: Tensor, ids: list[int]) -> Tensor:
    for item in ids:
        if not 0 <= item < len(features):
            raise TaskError(
                f"ItemEncoder got the item id {item}, but its features have rows 0 to {len(features) - 1}.\n"
                "  number the items from 0, and give the padding id a row too"
            )
    return features[ids]


def _check_inputs(inputs: object, verb: str) -> None:
    values = inputs.values() if isinstance(inputs, Mapping) else [inputs]
    if not all(isinstance(value, Tensor) for value in values):
        raise TaskError(
            f"ItemEncoder: features {verb} a {type(inputs).__name__} that is not a tensor or a mapping of tensors.\n"
            '  give a tokenizer return_tensors="pt", or give a function that stacks the features of a list of ids'
        )


def _mean_pool(output: Any, mask: Tensor | None) -> Any:
    """Return the mean of the `last_hidden_state` of a Transformers model. Any other output is returned unchanged."""
    hidden = getattr(output, "last_hidden_state", None)
    if hidden is None:
        return output
    if hidden.dim() == 4:  # items, channels, height, width
        return hidden.mean(dim=(2, 3))
    if mask is None:
        return hidden.mean(dim=1)
    weights = mask.unsqueeze(2).to(hidden.dtype)
    return (hidden * weights).sum(dim=1) / weights.sum(dim=1).clamp(min=1)
