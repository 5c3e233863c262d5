"""Loads a pretrained text model as an item encoder, to be trained or to be run once."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import TaskError
from geartrain.papers.gear_training.item_encoder import ItemEncoder
from geartrain.simulator.models.hf_download import import_library
from geartrain.tasks.downloads import no_progress_bars

_MAX_TOKENS = 16
_BATCH_SIZE = 256


@contextmanager
def _transformers(name: str) -> Iterator[Any]:
    """Provide the library, and explain its failure to load the model `name`."""
    transformers = import_library("transformers", f"pretrained={name}")
    try:
        with no_progress_bars():
            yield transformers
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise TaskError(
            f"cannot load pretrained={name}: {reason}\n"
            "  give the name of a text encoder on the Hugging Face Hub, or a folder with one"
        ) from error


@cache
def _load_config(name: str) -> Any:
    with _transformers(name) as transformers:
        return transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)


@cache
def _tokenize(name: str, texts: tuple[str, ...]) -> dict[str, Tensor]:
    with _transformers(name) as transformers, torch.device("cpu"):
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, trust_remote_code=False)
        return dict(tokenizer(list(texts), padding=True, truncation=True, max_length=_MAX_TOKENS, return_tensors="pt"))


def encoding_size(name: str) -> int:
    """Return the number of elements in an encoding of the model `name`."""
    return int(_load_config(name).hidden_size)


def load_text_encoder(name: str, texts: tuple[str, ...]) -> ItemEncoder:
    """Return the model `name`, from the Hub or a folder, as an encoder of the items that `texts` describe."""
    options = {"dtype": torch.float32, "trust_remote_code": False}
    config = _load_config(name)
    with _transformers(name) as transformers:
        if torch.get_default_device().type == "meta":  # only the structure is needed, and from_pretrained rejects it
            model = transformers.AutoModel.from_config(config, **options)
        else:
            model = transformers.AutoModel.from_pretrained(name, config=config, **options)
    if hasattr(model, "pooler"):  # the mean over tokens replaces it, so it would get no gradient
        model.pooler = None
    return ItemEncoder(model, _tokenize(name, texts))


def encode_all_items(encoder: nn.Module, num_items: int) -> Tensor:
    """Put `encoder` in eval mode, and return the encodings of the items from 0 to `num_items`."""
    encoder.eval()
    with torch.no_grad():
        return torch.cat([encoder(ids) for ids in torch.arange(num_items).split(_BATCH_SIZE)])


@cache
def _encode_once(name: str, texts: tuple[str, ...]) -> Tensor:
    return encode_all_items(load_text_encoder(name, texts), len(texts))


def load_frozen_encodings(name: str, texts: tuple[str, ...]) -> nn.Module:
    """Return a frozen table of what `load_text_encoder` gives before training. A process computes it once."""
    table = nn.Embedding(len(texts), encoding_size(name)).requires_grad_(False)
    if not table.weight.is_meta:
        table.weight.copy_(_encode_once(name, texts))
    return table
