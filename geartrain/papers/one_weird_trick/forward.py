"""Runs a task's unmodified loss function in two parts: the backbone, and the final linear layers with the loss."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.common.tensor_trees import map_tensors
from geartrain.common.torch_compat.modules import intercept_module_calls
from geartrain.core.layout import ShardedHead
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.task.loss import BatchLoss
from geartrain.core.task.rng import fork_rng, peek_random_numbers

_NUM_EXAMPLE_SAMPLES = 2


class _StopForwardAtHead(Exception):
    """Ends a forward pass early, at the input of the classifier head."""


class BackboneHeadForward:
    """Computes a classifier head's input once, and then the head and the loss any number of times.

    The second part calls the loss function again, with the backbone's modules returning placeholders.
    """

    def __init__(self, task: Task, model: nn.Module, head: ShardedHead) -> None:
        self._task = task
        self._model = model
        self._first_layer = model.get_submodule(head.layers[0])
        self._last_layer = model.get_submodule(head.layers[-1])
        # The modules that contain the head must run for the call to reach it. All others can be skipped.
        ancestors = [module for module in model.modules() if self._first_layer in module.modules()]
        self._skippable = [module for module in model.modules() if module not in ancestors]
        self._meta_outputs: list[tuple[nn.Module, Any]] = []
        self._num_samples = 0
        self._inside_module = False

    def run_backbone(self, batch: Batch) -> Tensor:
        """Return the input of the head's first linear layer, of shape `(batch.num_samples, features)`."""
        captured: list[Tensor] = []

        def capture(module: nn.Module, args: tuple[Tensor]) -> None:
            captured.append(args[0])
            raise _StopForwardAtHead

        self._meta_outputs = []
        self._num_samples = batch.num_samples
        with ExitStack() as stack, suppress(_StopForwardAtHead):
            stack.enter_context(self._first_layer.register_forward_pre_hook(capture))
            for module in self._skippable:
                stack.callback(intercept_module_calls(module, partial(self._record_output_shapes, module)))
            self._task.compute_loss(self._model, batch.map(torch.clone))  # the loss may modify its batch in place
        if not captured:
            raise StrategyError("the forward pass skipped the sharded linear layers for this batch.\n  use ddp")
        return captured[0]

    def _record_output_shapes(self, module: nn.Module, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._inside_module:  # only outermost calls are recorded, since skipping one skips those inside it
            return call(*args, **kwargs)
        self._inside_module = True
        output = call(*args, **kwargs)
        self._inside_module = False
        meta_output = map_tensors(output, partial(torch.empty_like, device="meta"))
        self._meta_outputs.append((module, meta_output))
        return output

    def run_head(self, features: Tensor, batch: Batch, first_row: int, seed: int, fill: float = 0.0) -> BatchLoss:
        """Run the classifier on the gathered `features`, skipping the backbone, and return the loss of `batch`.

        Args:
            features: Head inputs of shape `(rows, features)`. Those of `batch` start at `first_row`.
            seed: Seeds the dropout between the head's layers, which must be equal on all ranks.
            fill: The value of the placeholders for the backbone's outputs.
        """
        remaining = [output for _, output in self._meta_outputs]

        def placeholder(meta: Tensor) -> Tensor:
            shape = list(meta.shape)
            if shape and shape[0] == self._num_samples:
                shape[0] = batch.num_samples
            value = fill if meta.is_floating_point() else 0
            return torch.full(shape, value, dtype=meta.dtype, device=features.device)

        def skip_module(call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if not remaining:  # the backbone has ended, and the head reuses one of its modules, such as a ReLU
                return call(*args, **kwargs)
            return map_tensors(remaining.pop(0), placeholder)

        def replace_input(module: nn.Module, args: Any) -> Tensor:
            stack.enter_context(fork_rng(seed))
            return features

        def select_rows(module: nn.Module, args: Any, output: Tensor) -> Tensor:
            return output[first_row : first_row + batch.num_samples]

        with ExitStack() as stack:
            stack.enter_context(self._first_layer.register_forward_pre_hook(replace_input))
            stack.enter_context(self._last_layer.register_forward_hook(select_rows))
            for module in {module for module, _ in self._meta_outputs}:
                stack.callback(intercept_module_calls(module, skip_module))
            return self._task.compute_loss(self._model, batch.map(torch.clone))


def find_final_linear_layers(task: Task, model: nn.Module) -> list[str]:
    """Return the names of the trainable `nn.Linear` layers that end the forward pass, with one input row per sample."""
    names: list[str] = []

    def record(name: str, module: nn.Module, args: Any) -> None:
        is_linear = type(module) is nn.Linear and module.weight.requires_grad
        if is_linear and args and args[0].shape[:-1] == (_NUM_EXAMPLE_SAMPLES,):
            names.append(name)
        elif any(parameter.dim() > 1 for parameter in module.parameters(recurse=False)):
            names.clear()  # another layer with weights follows, so the linear layers so far are not the final ones

    with ExitStack() as stack, fork_rng(0):
        for name, module in model.named_modules():
            stack.enter_context(module.register_forward_pre_hook(partial(record, name)))
        task.compute_loss(model, task.example_batch(_NUM_EXAMPLE_SAMPLES))
    return names


def verify_head_can_be_sharded(task: Task, model: nn.Module, head: ShardedHead) -> None:
    """Raise `StrategyError` unless a sample's loss depends on the model only through its own row of the head's output.

    Everything else that the loss could read is set to NaN: the backbone's outputs, the rows of other samples, and the
    head's weights outside their layers. This overwrites the weights of `model`.
    """
    _reject_random_loss_function(task, model)
    batch = task.example_batch(_NUM_EXAMPLE_SAMPLES)
    for name in dict.fromkeys(head.layers):
        layer = model.get_submodule(name)
        weights = [parameter.detach().clone() for parameter in layer.parameters()]
        layer.forward = partial(_linear_with_weights, weights)
        for parameter in layer.parameters():
            parameter.detach().fill_(math.nan)
    forward = BackboneHeadForward(task, model, head)
    advice = "\n  give head_start= a later linear layer, or use ddp"
    subject = f"one_weird_trick cannot shard {', '.join(head.layers)}"
    try:
        with fork_rng(0):
            features = forward.run_backbone(batch)
            rows = torch.cat([torch.full_like(features, math.nan), features[:1]])
            loss = forward.run_head(rows, batch.slice(0, 1), len(features), seed=0, fill=math.nan)
    except (RuntimeError, ValueError, IndexError) as error:
        raise StrategyError(f"{subject}: they fail on the samples of other workers ({error}).{advice}") from error
    calls_a_layer_twice = len(set(head.layers)) < len(head.layers)
    if calls_a_layer_twice or not loss.mean.isfinite():
        raise StrategyError(
            f"{subject}: they are not a plain chain from the backbone to the loss. Skip connections, auxiliary losses, "
            f"batch norm between them and reuse of their weights are not supported.{advice}"
        )


def _linear_with_weights(weights: list[Tensor], input: Tensor) -> Tensor:
    return nn.functional.linear(input, *weights)


def _reject_random_loss_function(task: Task, model: nn.Module) -> None:
    """Reject random augmentation, like mixup, inside the loss function, whose repeated calls would disagree."""
    batch = task.example_batch(_NUM_EXAMPLE_SAMPLES)

    def check_no_draws(module: nn.Module, args: Any) -> None:
        if peek_random_numbers() != expected:
            raise StrategyError(
                "one_weird_trick calls the loss function once per round, but it draws random numbers before calling "
                "the model.\n  move the augmentation into the dataset or collate_fn"
            )
        raise _StopForwardAtHead

    with fork_rng(0), model.register_forward_pre_hook(check_no_draws), suppress(_StopForwardAtHead):
        expected = peek_random_numbers()
        task.compute_loss(model, batch)
