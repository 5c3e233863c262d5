"""`ItemEncoder`, which lets an ordinary text or image model be called with item ids."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, Self, cast

import torch
from torch import Tensor, nn

from geartrain.common.errors import TaskError
from geartrain.common.tensor_trees import map_tensors
from geartrain.core.task.dry_run import is_batch_norm
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.papers.gear_training.padding import PaddingSide, ignores_padding, trim_padding

Inputs = Tensor | Mapping[str, Any] | Sequence[str]

DEFAULT_CHUNK_SIZE = 512


class ItemEncoder(nn.Module):
    """Maps item ids of any shape to encodings of shape `(*ids.shape, ...)`, by running `module` on their features.

    It is the encoder that an `ItemEncoderTask` needs. Each distinct item of a call is encoded once, under any strategy.
    It starts in training mode, but batch norm always uses its running statistics, so that an item's encoding does not
    depend on the other items. Columns that an `attention_mask` hides for all items of a chunk are dropped, unless that
    would change the encodings.

    Args:
        module: A model such as one of torchvision, timm or Transformers, or a `SentenceTransformer`.
        features: A tensor with a row for each item, which is the argument of `module`; or a mapping of such tensors,
            as a tokenizer returns, which are its keyword arguments; or a function that loads either for a list of ids.
            They are not part of the model's state, and only the rows in use are copied to its device. A
            `SentenceTransformer` also takes a list of texts.
        pool: Maps the output of `module` to a tensor with a row for each item. By default, a tensor is used as it is.
            Of a Transformers model, `last_hidden_state` is averaged over the pixels or the unpadded tokens. Of a
            `SentenceTransformer`, the sentence embedding is used.
        chunk_size: The most items in one call of `module`, unless FSDP shards it. Under `cached_gear`, it also limits
            the items whose activations are kept for backward, so lower it if the encoder runs out of memory.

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
        chunk_size: int = DEFAULT_CHUNK_SIZE,
    ) -> None:
        super().__init__()
        if not isinstance(module, nn.Module):
            raise TaskError(f"ItemEncoder: module is a {type(module).__name__}; give a torch.nn.Module")
        if not isinstance(chunk_size, int) or chunk_size < 1:
            raise TaskError(f"ItemEncoder: chunk_size is {chunk_size!r}; give a positive number of items")
        self.module = module
        self.chunk_size = chunk_size
        library = sys.modules.get("sentence_transformers")
        self._is_sentence_transformer = library is not None and isinstance(module, library.SentenceTransformer)
        self._features = _Features(features, accepts_texts=self._is_sentence_transformer)
        self._pool = pool
        self.train()  # from_pretrained returns a model in eval mode
        self._trimmed_side = self._find_trimmed_side(features)

    def _find_trimmed_side(self, features: object) -> PaddingSide | None:
        """Return the side on which padding can be dropped, if any. The shortest text is encoded to find out."""
        is_text_model = self._is_sentence_transformer or getattr(self.module, "main_input_name", None) == "input_ids"
        if not isinstance(features, Mapping):
            # There is no item to try, but the default pooling of a text model is known to use the mask.
            return "right" if is_text_model and self._pool is None else None
        mask = features.get("attention_mask")
        if mask is None or mask.dim() != 2 or mask.is_meta or torch.get_default_device().type == "meta":
            return None
        lengths = mask.sum(dim=1)
        is_empty = lengths == 0  # as the row of a padding id may be
        shortest = lengths.masked_fill(is_empty, mask.size(1)).argmin()
        if is_empty[shortest] or lengths[shortest] == mask.size(1):
            return None
        side: PaddingSide = "right" if mask[shortest, 0] else "left"
        if side == "left" and not is_text_model:
            return None  # it may have position embeddings that start as zeros
        with isolated_evaluation(self):
            for ids in (shortest.view(1), *is_empty.nonzero()[:1]):
                item = self._features.load(ids.tolist())
                assert isinstance(item, Mapping)
                if not ignores_padding(partial(self._encode, ids=ids), item, side):
                    return None
        return side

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
        chunks = distinct.split(self.chunk_size)
        if len(chunks) > 1 and any(hasattr(layer, "unshard") for layer in self.module.modules()):
            chunks = (distinct,)  # each call of an FSDP module is a collective, and ranks may differ in their chunks
        parts = [self._encode(self._load(chunk), chunk) for chunk in chunks]
        encodings = torch.cat(parts) if len(parts) > 1 else parts[0]
        rows = encodings.index_select(0, positions.flatten().to(encodings.device))
        return rows.view(*ids.shape, *encodings.shape[1:])

    def _load(self, ids: Tensor) -> Tensor | Mapping[str, Any]:
        inputs = self._features.load(ids.tolist())
        if isinstance(inputs, Tensor):
            return inputs
        if not isinstance(inputs, Mapping):
            return _preprocess_texts(self.module, inputs)
        if self._trimmed_side is None:
            return inputs
        return trim_padding(inputs, self._trimmed_side)

    def _encode(self, inputs: Tensor | Mapping[str, Any], ids: Tensor) -> Tensor:
        """Return a row for each of `ids`, given their features."""
        device = next(chain(self.parameters(), self.buffers()), ids).device
        mask = None
        if isinstance(inputs, Tensor):
            output = self.module(inputs.to(device))
        else:
            arguments = map_tensors(dict(inputs), lambda tensor: tensor.to(device))
            mask = arguments.get("attention_mask")
            output = self.module(arguments) if self._is_sentence_transformer else self.module(**arguments)

        if self._pool is not None:
            encodings = self._pool(output)
        elif self._is_sentence_transformer:
            encodings = output["sentence_embedding"][:, : self.module.truncate_dim]
        else:
            encodings = _mean_pool(output, mask)
        if not isinstance(encodings, Tensor) or encodings.shape[:1] != ids.shape:
            returned = getattr(encodings, "shape", type(encodings).__name__)
            raise TaskError(
                f"ItemEncoder needs a tensor with a row for each of {len(ids)} item(s), but got {returned}.\n"
                "  select it from the module's output, as in pool=lambda output: output.text_embeds"
            )
        return encodings.contiguous()  # a view of the first token would keep all tokens allocated


def chunk_size_of(encoder: nn.Module) -> int:
    """Return the most items to encode at once with a task's encoder, which may be or contain an `ItemEncoder`."""
    sizes = [module.chunk_size for module in encoder.modules() if isinstance(module, ItemEncoder)]
    return min(sizes, default=DEFAULT_CHUNK_SIZE)


def find_item_ids(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor | None:
    """Return the ids in a call of an encoder, or None unless an integer tensor is its only argument."""
    arguments = [*args, *kwargs.values()]
    if len(arguments) == 1 and isinstance(arguments[0], Tensor) and arguments[0].dtype in (torch.int32, torch.int64):
        return arguments[0]
    return None


class _Features:
    """The features of all items. Copies of a model share them, since they may be far larger than its weights."""

    def __init__(self, source: Inputs | Callable[[list[int]], Inputs], *, accepts_texts: bool) -> None:
        self._source = source
        self._accepts_texts = accepts_texts
        if not callable(source):
            self._check(source, "is")

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def load(self, ids: list[int]) -> Inputs:
        if isinstance(self._source, Tensor):
            return _select_rows(self._source, ids)
        if isinstance(self._source, Mapping):
            return cast(Inputs, map_tensors(dict(self._source), lambda tensor: _select_rows(tensor, ids)))
        if isinstance(self._source, Sequence):
            _check_ids(ids, len(self._source))
            return [self._source[item] for item in ids]
        inputs = self._source(ids)
        self._check(inputs, "returned")
        return inputs

    def _check(self, inputs: object, verb: str) -> None:
        if self._accepts_texts:
            if not _are_texts_or_tokens(inputs):
                raise TaskError(
                    f"ItemEncoder: features {verb} a {type(inputs).__name__} that is not a list of texts or a mapping "
                    "of tensors.\n  give a SentenceTransformer a list with one string for each item"
                )
            return
        values = inputs.values() if isinstance(inputs, Mapping) else [inputs]
        if not all(isinstance(value, Tensor) for value in values):
            raise TaskError(
                f"ItemEncoder: features {verb} a {type(inputs).__name__} that is not a tensor or a mapping of "
                "tensors.\n"
                '  give a tokenizer return_tensors="pt", or give a function that stacks the features of a list of ids'
            )


def _are_texts_or_tokens(inputs: object) -> bool:
    if isinstance(inputs, Mapping):  # `preprocess` adds the modality and the length of the prompt
        return all(isinstance(value, Tensor | str | int) for value in inputs.values())
    if isinstance(inputs, str) or not isinstance(inputs, Sequence):
        return False
    return all(isinstance(text, str) for text in inputs)


def _preprocess_texts(model: Any, texts: Sequence[str]) -> Mapping[str, Any]:
    """Tokenize texts as `SentenceTransformer.encode` does, padded to the longest of them."""
    if not hasattr(model, "preprocess"):
        raise TaskError(
            "ItemEncoder needs SentenceTransformer.preprocess to read texts, and this version lacks it.\n"
            "  upgrade sentence-transformers, or give model.tokenize(texts) as the features"
        )
    return dict(model.preprocess(list(texts), prompt=model.prompts.get(model.default_prompt_name)))


def _select_rows(features: Tensor, ids: list[int]) -> Tensor:
    _check_ids(ids, len(features))
    return features[ids]


def _check_ids(ids: list[int], num_items: int) -> None:
    for item in ids:
        if not 0 <= item < num_items:
            raise TaskError(
                f"ItemEncoder got the item id {item}, but its features have rows 0 to {num_items - 1}.\n"
                "  number the items from 0, and give the padding id a row too"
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
