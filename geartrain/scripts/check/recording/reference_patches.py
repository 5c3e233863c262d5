"""Patches a script's batch size, loss scale, dropout and batch norm, so that gradients of two runs can be compared."""

from __future__ import annotations

import functools
import inspect
from typing import Any

import torch.nn.functional as F
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.utils.data import BatchSampler, DataLoader

from geartrain.training.task.dropout import disable_dropout_in_process


def scale_loader_batches(factor: int) -> None:
    """Multiply the batch size of each `DataLoader`, so that one rank consumes the global batch of `factor` ranks."""
    original_iter = DataLoader.__iter__

    # Scaling on first use instead of construction scales only once if a library rebuilds the loader.
    @functools.wraps(original_iter)
    def iterate_scaled(loader: DataLoader[Any]) -> Any:
        sampler = loader.batch_sampler
        if type(sampler) is BatchSampler:
            sampler.batch_size = factor * vars(sampler).setdefault("unscaled_batch_size", sampler.batch_size)
        return original_iter(loader)

    setattr(DataLoader, "__iter__", iterate_scaled)  # noqa: B010  (mypy rejects assigning to a method)


def set_initial_loss_scale(scale: float) -> None:
    """Make each `GradScaler` start at `scale`."""
    original_init = GradScaler.__init__

    @functools.wraps(original_init)
    def init_with_scale(*args: Any, **kwargs: Any) -> None:
        call = inspect.signature(original_init).bind(*args, **kwargs)
        call.arguments["init_scale"] = scale
        original_init(*call.args, **call.kwargs)

    setattr(GradScaler, "__init__", init_with_scale)  # noqa: B010  (as above)


def disable_dropout_and_batch_statistics() -> None:
    """Globally disable dropout, and give batch norm mean 0 and variance 1. Both depend on how a batch is split."""

    def normalize_with_fixed_statistics(layer: Any, input: Tensor) -> Tensor:
        like = input if layer.weight is None else layer.weight
        mean = like.new_zeros(layer.num_features)
        variance = like.new_ones(layer.num_features)
        return F.batch_norm(input, mean, variance, layer.weight, layer.bias, training=False, eps=layer.eps)

    disable_dropout_in_process()
    for layer_class in (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm):
        setattr(layer_class, "forward", normalize_with_fixed_statistics)  # noqa: B010  (as above)
