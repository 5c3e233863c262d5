"""The options of all methods with local steps, and the parts of a round that follow from them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Literal

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.comm.exchange.server import compresses_download
from geartrain.comm.exchange_options import ExchangeOptions
from geartrain.comm.offload_plan import offload_bucket_numel
from geartrain.common.errors import IncompatibleComponents, StrategyError
from geartrain.core.optim.shardability import check_optimizer_shardable
from geartrain.core.options.fields import Count, Momentum, Positive, Range, UserClass
from geartrain.core.options.user_part import UserPart
from geartrain.core.task.optimizer_mode import has_eval_mode
from geartrain.strategies.checkpointing import CheckpointingStrategy
from geartrain.strategies.local.fragment import (
    Fragment,
    assign_fragments,
)
from geartrain.strategies.local.offloaded_fragment import OffloadedFragment
from geartrain.strategies.local.slices import ParameterSlice, split_evenly

if TYPE_CHECKING:
    pass

OuterOptimizerOption = Annotated[Literal["sgd", "nesterov", "adam"], UserClass("torch.optim:Optimizer")]


@dataclass(frozen=True, kw_only=True)
class LocalStepOptions(CheckpointingStrategy, ExchangeOptions):
    """What `LocalSGDHooks` need of their strategy. `LocalSGD` describes the options."""

    period: Count = 4
    period_seconds: Positive | None = None
    warmup: int = 0
    fragments: Count = 1
    split_tensors: bool = False
    delay: int = 0
    merge: Literal["displacement", "blend"] = "displacement"
    local_weight: Annotated[float, Range(0, 1)] = 0.0
    outer_optimizer: OuterOptimizerOption | object = "sgd"
    outer_lr: Positive | None = None
    outer_momentum: Momentum | None = None
    inner_optimizer: Literal["task", "muon"] = "task"
    weights: Literal["samples", "equal"] = "samples"
    local_epochs: Count | None = None
    reset_optimizer: bool = False
    offload_state: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        options = self.exchange_options
        options.check_exchange()
        shortest_period = self.fragments * max(1, self.delay_steps)
        if self.period < shortest_period:
            raise StrategyError(
                f"{self.name}: fragments={self.fragments} with delay={self.delay_steps} do not fit into "
                f"period={self.period}, since one exchange is in flight at most.\n"
                f"  give a period of {shortest_period} or more, fewer fragments or a shorter delay"
            )
        if self.split_tensors and self.fragments == 1:
            raise IncompatibleComponents(f"{self.name}: split_tensors requires fragments=2 or more, got 1")
        if self.local_epochs is not None:
            self.check_separate_rounds(f"local_epochs={self.local_epochs}")
        if self.period_seconds is not None and (self.local_epochs is not None or not self.can_skip_steps):
            other = "local_epochs" if self.can_skip_steps else "its own schedule"
            raise IncompatibleComponents(
                f"{self.name}: {other} cannot be combined with period_seconds; remove one of them"
            )
        if self.reset_optimizer:
            self.check_separate_rounds("reset_optimizer")
        if self.outer_lr is None and not options.exchange_parts.codec.keeps_magnitude:
            raise IncompatibleComponents(
                f"{self.name}: codec={self.codec} drops the magnitude of updates, so every weight would move by 1.\n"
                "  set outer_lr to the step size, or use codec=scaled_sign"
            )
        if isinstance(self.outer_optimizer, UserPart) and self.outer_optimizer.instance is not None:
            raise StrategyError(
                f"{self.name}: outer_optimizer is a {self.outer_optimizer.cls.__name__} that already has parameters.\n"
                "  give its class, and its learning rate as outer_lr"
            )

    def check_separate_rounds(self, feature: str) -> None:
        if self.delay_steps:
            raise IncompatibleComponents(f"{self.name}: {feature} requires delay=0, got {self.delay}")
        if self.fragments != 1:
            raise IncompatibleComponents(f"{self.name}: {feature} requires fragments=1, got {self.fragments}")
        if self.warmup:
            raise IncompatibleComponents(f"{self.name}: {feature} requires warmup=0, got {self.warmup}")

    # --- the parts, which a preset may replace ------------------------------------------------------------------------

    @property
    def exchange_options(self) -> ExchangeOptions:
        """The codec, exchange and aggregator of the changes."""
        return self

    @property
    def delay_steps(self) -> int:
        """The number of steps that overlap each exchange."""
        return self.delay

    @property
    def takes_the_mean(self) -> bool:
        """Whether the outer step just adds the combined change to the shared model."""
        return self.outer_optimizer == "sgd" and self.outer_lr in (None, 1) and not self.outer_momentum

    @property
    def has_outer_state(self) -> bool:
        """Whether the outer optimizer keeps state between rounds."""
        return self.outer_optimizer != "sgd" or bool(self.outer_momentum)

    def server_holds_model(self, *, samples_clients: bool) -> bool:
        """Return whether a server rank takes the outer step and sends the weights, rather than the mean change.

        A sampled client has no model to apply a change to. One that stays can use a compressed change, which is
        smaller than the weights, but must then run the outer optimizer itself.
        """
        if self.exchange != "server":
            return False
        if samples_clients:
            return True
        parts = self.exchange_options.exchange_parts
        return self.has_outer_state and not compresses_download(parts.codec, parts.aggregator, parts.error_feedback)

    @property
    def keeps_snapshot(self) -> bool:
        """Whether the merge needs the weights that were sent. Without a delay, both merges are the same."""
        return self.merge == "displacement" and self.delay_steps > 0

    def create_outer_optimizer(self, tensors: list[Tensor]) -> Optimizer:
        """Return the optimizer of the shared model."""
        momentum = self.outer_momentum
        if isinstance(self.outer_optimizer, UserPart):
            given = {"lr": self.outer_lr, "momentum": momentum}
            arguments = {key: value for key, value in given.items() if value is not None}
            optimizer: Optimizer = self.outer_optimizer.build(tensors, **arguments)
            return optimizer
        if self.outer_optimizer == "sgd":
            return torch.optim.SGD(tensors, lr=self.outer_lr or 1.0, momentum=momentum or 0.0)
        if momentum is None:
            momentum = 0.9
        if self.outer_optimizer == "nesterov":
            # With `foreach`, the update reuses the gradient's memory, and needs no further copy of the model.
            return torch.optim.SGD(tensors, self.outer_lr or 0.7, momentum, nesterov=momentum > 0, foreach=True)
        return torch.optim.Adam(tensors, lr=self.outer_lr or 0.01, betas=(momentum, 0.99), eps=1e-3)

    def _check_outer_optimizer(self) -> None:
        if not isinstance(self.outer_optimizer, UserPart):
            return
        optimizer = self.create_outer_optimizer([torch.zeros(2, 2)])
        if self.split_tensors:
            check_optimizer_shardable(optimizer, "element", "the outer step with split_tensors")
        elif self.fragments > 1:
            check_optimizer_shardable(optimizer, "tensor", f"the outer step with fragments={self.fragments}")
        if has_eval_mode(optimizer):
            raise StrategyError(
                f"{self.name} never calls eval() of its outer optimizer, {type(optimizer).__name__}.\n"
                "  make it the task's optimizer, or use an outer optimizer without an evaluation mode"
            )

    def bucket_numel(self, parameters: Sequence[Tensor]) -> int | None:
        """Return the largest number of values in a bucket, or None if the state stays on the device."""
        if not self.offload_state:
            return None
        return offload_bucket_numel(sum(parameter.numel() for parameter in parameters))

    def min_host_bytes(self, parameters: Sequence[Tensor], device_type: str) -> int:
        """Return a lower bound on the host memory in which a worker keeps its copies of `parameters`."""
        if device_type == "cuda" and self.bucket_numel(parameters) is None:
            return 0
        copies = 1 + (1 + self.keeps_snapshot) / self.fragments + self.exchange_options.exchange_parts.error_feedback
        # The momentum is created in the first round, by when the state may have moved to the GPU.
        if self.outer_momentum and self.exchange != "server" and device_type != "cuda":
            copies += 1
        return int(copies * sum(parameter.numel() * max(4, parameter.element_size()) for parameter in parameters))

    def create_fragments(self, parameters: Sequence[nn.Parameter]) -> dict[int, Fragment]:
        """Return the fragments, by the step of each period after which their round starts."""
        create_optimizer = None if self.takes_the_mean else self.create_outer_optimizer
        is_built_in = not isinstance(self.outer_optimizer, UserPart)
        # Several fragments follow torchft's schedule, in which the last round ends with the period.
        lead = self.delay_steps if self.fragments > 1 else 0
        bucket_numel = self.bucket_numel(parameters)
        fragment_type = Fragment if bucket_numel is None else OffloadedFragment
        fragments = {}
        for position, parts in self._fragment_parts(parameters).items():
            phase = ((position + 1) * self.period // self.fragments - lead) % self.period
            members = [part.view if isinstance(part, ParameterSlice) else part for part in parts]
            fragments[phase] = fragment_type(
                members,
                create_optimizer,
                keeps_snapshot=self.keeps_snapshot,
                is_elementwise=is_built_in,
                bucket_numel=bucket_numel,
            )
            fragments[phase].slices = [part for part in parts if isinstance(part, ParameterSlice)]
        return fragments

    def _fragment_parts(self, parameters: Sequence[nn.Parameter]) -> dict[int, list[nn.Parameter | ParameterSlice]]:
        if self.split_tensors:
            return split_evenly(parameters, self.fragments)
        assigned = assign_fragments([parameter.numel() for parameter in parameters], self.fragments)
        return {position: [parameters[index] for index in indices] for position, indices in assigned.items()}

    @property
    def can_skip_steps(self) -> bool:
        return True
