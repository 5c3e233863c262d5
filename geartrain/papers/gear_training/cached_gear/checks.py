"""Checks that a model's head uses its encoder only by calling it with item ids."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.core.model.side_effects import override_attributes
from geartrain.core.strategy_api import Task
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.core.task.rng import fork_rng
from geartrain.papers.gear_training.item_encoder import chunk_size_of, find_item_ids
from geartrain.papers.gear_training.task import ItemEncoderTask

_TRIAL_BATCH_SIZE = 2  # batch norm needs more than one
_NUM_TRIAL_ITEMS = 8
_ROUNDING_TOLERANCE = 0.001
_HALF_PRECISION_TOLERANCE = 0.05


def require_item_ids(args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor:
    """Return the ids of a call of the encoder. Raises `StrategyError` if it has other arguments."""
    ids = find_item_ids(args, kwargs)
    if ids is not None:
        return ids
    arguments = [*args, *kwargs.values()]
    given = ", ".join(str(getattr(argument, "dtype", type(argument).__name__)) for argument in arguments)
    raise StrategyError(
        f"cached_gear needs an encoder whose only argument is an integer tensor of item ids, but it got ({given}).\n"
        "  let the encoder look up or load the items' features itself"
    )


def reject_recomputation(*args: Any, **kwargs: Any) -> Tensor:
    """Stand in for the encoder during the head's backward pass, and raise `StrategyError`."""
    raise StrategyError(
        "cached_gear cannot call the encoder again during backward; apply activation checkpointing inside the encoder"
    )


def check_encoder_is_separable(task: Task) -> None:
    """Raise `StrategyError` unless the head uses the encoder only by calling it with item ids. Runs a trial step."""
    model = task.build_model(0)
    encoder = task.unwrap(ItemEncoderTask).find_encoder(model)
    encode = encoder.forward
    calls = []

    def encode_detached(*args: Any, **kwargs: Any) -> Tensor:
        all_ids = require_item_ids(args, kwargs)
        ids = _shrink(all_ids, chunk_size_of(encoder))
        calls.append(ids)
        with torch.no_grad():
            encodings = encode(ids)
        is_float_tensor = isinstance(encodings, Tensor) and encodings.is_floating_point()
        if not is_float_tensor or encodings.shape[: ids.dim()] != ids.shape:
            returned = getattr(encodings, "shape", type(encodings).__name__)
            raise StrategyError(
                f"cached_gear needs one floating-point encoding for each id, but for ids of shape {tuple(ids.shape)} "
                f"the encoder returned {returned}.\n  return one tensor of shape (*ids.shape, ...); pool in the head"
            )
        if ids.shape != all_ids.shape:  # the values do not matter here, so these encodings stand in for the others
            rows = torch.arange(all_ids.numel()).view(all_ids.shape) % ids.numel()
            encodings = encodings.flatten(0, ids.dim() - 1)[rows]
        detached: Tensor = encodings.detach().requires_grad_().clone()
        return detached

    with fork_rng(0), torch.enable_grad():
        with override_attributes(encoder, {"forward": encode_detached}):
            loss = task.compute_loss(model, task.example_batch(_TRIAL_BATCH_SIZE))
        if not calls:
            raise StrategyError("the task's loss does not call its encoder, so cached_gear has nothing to cache")
        with override_attributes(encoder, {"forward": reject_recomputation}):
            loss.mean.backward()
        reject_gradients(dict(encoder.named_parameters(prefix=task.unwrap(ItemEncoderTask).encoder)))
        with torch.no_grad(), task.autocast_context(torch.device("cpu")):
            for ids in {ids.shape: ids for ids in calls}.values():
                _check_items_are_independent(encoder, ids, uses_autocast=task.autocast is not None)


def _shrink(ids: Tensor, limit: int) -> Tensor:
    """Return at most `limit` of `ids`, with the same number of dimensions."""
    while ids.numel() > limit:
        longest = ids.shape.index(max(ids.shape))
        ids = ids.narrow(longest, 0, ids.size(longest) // 2).contiguous()
    return ids


def reject_gradients(parameters: dict[str, nn.Parameter]) -> None:
    """Raise `StrategyError` if one of the parameters, which the other group of workers trains, has a gradient."""
    for name, parameter in parameters.items():
        if parameter.grad is not None:
            raise StrategyError(
                f"the parameter {name} is used across the encoder and the head or the loss, which cached_gear trains "
                "on different workers.\n  untie or freeze it, and leave weight decay to the optimizer"
            )


def _check_items_are_independent(encoder: nn.Module, ids: Tensor, *, uses_autocast: bool) -> None:
    """Raise `StrategyError` unless an item has the same encoding alone as in `ids`.

    In training, the encoder gets a flat list of whichever items the cache lacks, and that may be a single one.
    """
    if ids.numel() == 0:
        return
    items = ids.flatten()[:_NUM_TRIAL_ITEMS].long()
    try:
        encoder.forward(items[:1])  # in training mode, where batch norm may refuse it
        with isolated_evaluation(encoder):
            together = encoder.forward(ids)
            is_random = not torch.equal(together, encoder.forward(ids))
            alone = torch.cat([encoder.forward(item) for item in items.split(1)])
    except Exception as error:
        raise StrategyError(
            f"cached_gear may encode one item at a time, but for ids of shape (1,) the encoder raised "
            f"{type(error).__name__}: {error}.\n  accept ids of any shape, and replace batch norm by layer norm"
        ) from error

    together = together.reshape(ids.numel(), *together.shape[ids.dim() :])[: len(items)]
    if alone.shape != together.shape:
        raise StrategyError(
            f"cached_gear needs encodings of one shape, but got {tuple(together.shape[1:])} for ids of shape "
            f"{tuple(ids.shape)}, and another for a single id.\n  return one tensor of shape (*ids.shape, ...)"
        )
    tolerance = _HALF_PRECISION_TOLERANCE if uses_autocast or alone.element_size() < 4 else _ROUNDING_TOLERANCE
    if not is_random and (alone - together).norm() > tolerance * together.norm():
        raise StrategyError(
            "cached_gear stores one encoding for each item, but the encoder's output for an item depends on the other "
            "ids of the call, or on its position.\n  move attention or pooling over items to the head, and mask padding"
        )
