"""SPARTA: workers train alone, and average a small random subset of their weights after every step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, fields, replace

import torch
from torch import Tensor, nn

from geartrain.comm import host_memory
from geartrain.comm.averaging.flat_tensors import FlatTensors
from geartrain.comm.codecs.random_k import draw_positions
from geartrain.comm.exchange_options import ExchangeOptions
from geartrain.common.errors import IncompatibleComponents
from geartrain.core.options.fields import Count, Proportion
from geartrain.core.strategy import Paper, Requirements
from geartrain.core.strategy_api import Context, NoOpHooks, StepHooks, TrainingLoop
from geartrain.strategies.local.fragment import Fragment
from geartrain.strategies.local.hooks import LocalSGDHooks
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.strategies.local.offloaded_fragment import OffloadedFragment


@dataclass(frozen=True, kw_only=True)
class SPARTA(LocalSGD):
    """Workers train independently, and average a few random weights after every step.

        w_i    <- step with g_i                  every step, with the task's optimizer
        S      =  k random positions,  k = max(1, floor(density * n)),  the same on all workers
        w_i[S] <- sum_j p_j * w_j[S]             one all-reduce of k values

    Here g_i is the gradient of worker i, p_j worker j's fraction of the samples, and n the number of weights.

    It is `local_sgd` with a new random fragment in each round, and takes its options, such as `delay` and `codec`.
    Error feedback and outer optimizers are refused: they keep a history for each weight that is sent.

    Differs from the paper: S comes from a shared generator, so no positions are sent; it has one weight from each of k
    equal stretches of the model, where EXO Gym tosses a coin for each weight; the average is not delayed by
    default, and there is no outer optimizer; the whole models are averaged after the last step.

    Args:
        density: fraction of the weights that is averaged in a step, in (0, 1]; the default is that of EXO Gym.

    Costs, per worker and step, for M bytes of parameters: an all-reduce of density * M bytes, which is not overlapped.
    Memory: two float32 copies of the model.

        T = t_c + A(density * M),    t_c: compute time of a step, A: all-reduce time

    Use it on links with little bandwidth but low latency: it sends as much as `local_sgd` with a period of 1 / density,
    but workers wait for each other in every step. Batch-norm statistics and the optimizer's state stay local to each
    worker. All workers must count the same number of steps.

    Example:
        >>> str(SPARTA(density=0.05))
        'sparta:density=0.05'
    """

    name = "sparta"
    summary = "workers train alone and average a small random part of their models in every step"
    paper = Paper(
        title="Improving the Efficiency of Distributed Training using Sparse Parameter Averaging",
        authors="Matt Beton and others",
        year=2025,
        venue="ICLR 2025 workshop on modular, collaborative and decentralized deep learning",
        section="the authors' code in EXO Gym",
    )

    period: Count = 1
    density: Proportion = 0.005

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.exchange_options.exchange_parts.error_feedback or not self.takes_the_mean or self.fragments > 1:
            raise IncompatibleComponents(
                "sparta sends a new subset in each round, so it has no fixed fragments, and no history for error "
                f"feedback or an outer optimizer.\n  got: {self}\n"
                "  use: local_sgd with codec=random_k and error_feedback=true"
            )

    @property
    def exchange_options(self) -> ExchangeOptions:
        values = {field.name: getattr(self, field.name) for field in fields(ExchangeOptions)}
        values["density"] = None  # it selects the fragment, and so is no setting of the codec
        return ExchangeOptions(**values)

    @property
    def requirements(self) -> Requirements:
        return replace(super().requirements, position_dependent=True)

    def min_host_bytes(self, parameters: Sequence[Tensor], device_type: str) -> int:
        if device_type == "cuda":
            return 0
        return sum(parameter.nbytes for parameter in parameters)  # the shared model; its messages are sparse

    def create_fragments(self, parameters: Sequence[nn.Parameter]) -> dict[int, Fragment]:
        bucket_numel = self.bucket_numel(parameters)
        fragment_type = RandomFragment if bucket_numel is None else OffloadedRandomFragment
        return {
            0: fragment_type(parameters, self.density, keeps_snapshot=self.keeps_snapshot, bucket_numel=bucket_numel)
        }

    def create_hooks(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        if self.is_idle(ctx):
            return NoOpHooks()
        return SPARTAHooks(self, ctx, loop)


class RandomFragment(Fragment):
    """The whole model, of which each round sends and merges a new random subset."""

    def __init__(
        self, parameters: Sequence[nn.Parameter], density: float, *, keeps_snapshot: bool, bucket_numel: int | None
    ) -> None:
        super().__init__(parameters, create_optimizer=None, keeps_snapshot=False, bucket_numel=bucket_numel)
        self._keeps_snapshot = keeps_snapshot
        self._positions: list[Tensor] = []
        self._sent_weights: list[Tensor] = []
        for flat, device in zip(self.buffer.flats, self.buffer.parameter_devices, strict=True):
            count = min(flat.numel(), max(1, int(density * flat.numel())))
            self._positions.append(flat.new_zeros(count, dtype=torch.int64, device=device))
            self._sent_weights.append(flat.new_zeros(count, device=device))
        self._changes = FlatTensors([nn.Parameter(subset) for subset in self._sent_weights], merges=False)

    @property
    def messages(self) -> FlatTensors:
        return self._changes

    @torch.no_grad()
    def pack_changes(self, create_generator: Callable[[], torch.Generator]) -> None:
        generator = create_generator()
        self.buffer.pack_parameters()
        for index, weights in enumerate(self.buffer.flats):
            positions = draw_positions(weights.numel(), self._positions[index].numel(), generator, weights.device)
            self._positions[index] = positions
            torch.index_select(weights, 0, positions, out=self._sent_weights[index])
            theta = self.theta.flats[index].index_select(0, positions).to(self.theta.parameter_dtypes[index])
            torch.sub(theta, self._sent_weights[index], out=self._changes.flats[index])

    @torch.no_grad()
    def outer_step(self) -> None:
        for theta, positions, change in zip(self.theta.flats, self._positions, self._changes.flats, strict=True):
            theta.index_add_(0, positions, change, alpha=-1)

    @torch.no_grad()
    def merge(self, local_weight: float) -> None:
        self.buffer.pack_parameters()
        for index, weights in enumerate(self.buffer.flats):
            positions = self._positions[index]
            theta = self.theta.flats[index].index_select(0, positions)
            if self._keeps_snapshot:
                weights.index_add_(0, positions, theta - self._sent_weights[index], alpha=1 - local_weight)
            elif local_weight:
                weights.index_copy_(0, positions, theta.lerp_(weights.index_select(0, positions), local_weight))
            else:
                weights.index_copy_(0, positions, theta)
        self.buffer.unpack_parameters()

    def unmerged_state(self) -> list[Tensor]:
        return [*self._positions, *self._sent_weights]

    def own_tensors(self) -> list[Tensor]:
        return [*super().own_tensors(), *self._changes.flats]


class OffloadedRandomFragment(RandomFragment, OffloadedFragment):
    """A `RandomFragment` whose shared model is in host memory. Only the subset crosses to the device and back."""

    def pack_changes(self, create_generator: Callable[[], torch.Generator]) -> None:
        generator = create_generator()
        for index, sent in enumerate(self._sent_weights):
            self._positions[index] = draw_positions(len(self.theta.flats[index]), len(sent), generator, sent.device)
            for weights, positions, is_inside in self._slices(index):
                sent.copy_(torch.where(is_inside, weights.take(positions), sent))
            theta = self._shared_subset(index).to(self.theta.parameter_dtypes[index])
            torch.sub(theta, sent, out=self._changes.flats[index])

    def outer_step(self) -> None:
        for theta, positions, change in zip(self.theta.flats, self._positions, self._changes.flats, strict=True):
            theta.index_add_(0, positions.to(theta.device), change.to(theta.device), alpha=-1)

    def merge(self, local_weight: float) -> None:
        for index, sent in enumerate(self._sent_weights):
            theta = self._shared_subset(index)
            for weights, positions, is_inside in self._slices(index):
                own = weights.take(positions).to(theta.dtype)
                if self._keeps_snapshot:
                    merged = own.add_(theta - sent, alpha=1 - local_weight)
                elif local_weight:
                    merged = theta.lerp(own, local_weight)
                else:
                    merged = theta
                # One more element receives the values of other slices. Selecting them would wait for the device.
                padded = torch.cat([weights.reshape(-1), weights.new_zeros(1)])
                padded.index_copy_(0, torch.where(is_inside, positions, weights.numel()), merged.to(weights.dtype))
                weights.copy_(padded[:-1].view(weights.shape))

    def _shared_subset(self, index: int) -> Tensor:
        theta = self.theta.flats[index]
        positions = self._positions[index]
        return host_memory.load(theta.index_select(0, positions.to(theta.device)), positions.device)

    def _slices(self, index: int) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield the weights of a flat tensor in slices, each with the subset's positions in it, and which are valid."""
        storage = self.theta.flats[index].untyped_storage()
        for weights, theta in self.theta.slices():
            if weights.numel() and theta.untyped_storage() is storage:
                positions = self._positions[index] - int(theta.storage_offset())
                clamped = positions.clamp(0, weights.numel() - 1)
                yield weights, clamped, clamped == positions


class SPARTAHooks(LocalSGDHooks):
    """Ends training with the mean of the whole models, since a round covers only a part of them."""

    def finish(self) -> None:
        self._receive()
        self._merge()
        if self._step > self._strategy.warmup:
            self._run_last_round(0, "weights")
