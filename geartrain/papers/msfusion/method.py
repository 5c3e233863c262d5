"""MSfusion: workers that cannot train a whole model each train a sliding slice of every layer, without a server."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.compute_accounting import trace_forward, untimed
from geartrain.common.errors import StrategyError
from geartrain.common.options import Option, Placeholder
from geartrain.common.torch_compat.modules import has_gradient_hooks
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.gradients.buckets import find_nonfinite_flag_param
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.options.fields import Count, Positive, Range
from geartrain.core.strategy import Paper, Requirements, Roles, Strategy
from geartrain.core.strategy_api import Batches, Context, Stateful, StepResult, Task, Worker
from geartrain.core.sync.initial_sync import check_same_weights
from geartrain.core.task.rng import fork_rng
from geartrain.papers.msfusion.contrastive_loss import ModelContrastiveLoss, loss_and_final_features
from geartrain.papers.msfusion.exchange import OverlapExchange
from geartrain.papers.msfusion.neuron_windows import RollingNeuronWindows
from geartrain.papers.msfusion.width_slicing import SubmodelBuilder, SubmodelSlice
from geartrain.simulator.descriptions import describes
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.local.local_sgd import LocalSGD

_NUM_BATCH_NORM_CALIBRATION_BATCHES = 8


@dataclass(frozen=True, kw_only=True)
class MSFusion(Strategy):
    """Each worker trains a narrower sub-model, a window of every layer's neurons, channels or attention heads.

        window of worker i      starts after that of worker i - 1, less their overlap; moves on in every round
        `period` local steps    on the task's loss + contrastive_weight * contrastive term
        w <- mean of w over the workers whose window held it, weighted by their samples

    Inputs, outputs and the vocabulary are never sliced. The result is the full model. If the widths add up to 1 or
    more, every unit is trained in every round.

    Differs from the paper: its body was not read, so the schedules of the windows, the contrastive term (that of MOON)
    and the defaults are our choices. So is the exchange: one of the workers that trained a parameter averages it,
    and sends it to those that train it next.

    Args:
        width: fraction of each layer that a worker trains, or several joined by +, like 0.25+0.5, which are assigned
            to the workers in turn. It is rounded up to whole units.
        period: local steps per round. The optimizer's state is reset whenever a window moves.
        shift: fraction of a layer by which the windows advance per round, at least one unit; 0: they do not advance.
        stagger: offset the workers' windows from each other. false: all start at the same unit, as in FedRolex.
        overlap_rounds: rounds in which the overlap decays, from the largest that covers a layer to an even spread.
        contrastive_weight: weight of the term that keeps a sub-model's features close to those of the last average.
            Above 0, it costs two more forward passes and copies of the sub-model.
        temperature: temperature of the contrastive term.
        rescale: multiply each layer's input by 1 / width, as dropout does, so that activations have the same scale in
            the full model. The gradients are multiplied by `width` in return.

    Costs, per worker, for a model of M bytes: about width^2 of its compute and device memory, at most about 2 width^2 M
    bytes sent per round, and a few times M bytes of host memory. Evaluation gathers the model, and runs on the CPU.
    Traffic approaches that bound as windows overlap more, and is far lower with a width of 1 / workers.

    Use it if no device can train the whole model and the network is too slow for `fsdp`. It needs more steps than
    `local_sgd`. It slices MLPs, CNNs and transformers, but not recurrent layers.

    Example:
        >>> MSFusion(width=[0.25, 0.5]).width_by_worker(4)
        [0.25, 0.5, 0.25, 0.5]
    """

    name = "msfusion"
    summary = "workers of unequal capacity each train a sliding slice of every layer, without a server"
    paper = Paper(
        title="MSfusion: A Dynamic Model Splitting Approach for Resource-Constrained Machines to Collaboratively Train "
        "Larger Models",
        authors="Jin Xie, Songze Li",
        year=2024,
        venue="arXiv 2407.03622",
        section="abstract and public reviews",
    )
    effect = "partial"
    requirements = Requirements(modules=True)
    attach_unsupported_reason = "it builds a narrower copy of the model for each worker"
    splits_model = True

    width: str | float | Sequence[float] = "0.5"
    period: Count = 10
    shift: Annotated[float, Range(0, 1)] = 0.02
    stagger: bool = True
    overlap_rounds: int = 20
    contrastive_weight: Annotated[float, Range(0)] = 0.1
    temperature: Positive = 0.5
    rescale: bool = True

    def __post_init__(self) -> None:
        # The option is stored as text, so that 0.5, [0.5] and "0.5" give equal strategies.
        if isinstance(self.width, list | tuple):
            text = "+".join(str(width) for width in self.width)
        else:
            text = str(self.width)
        object.__setattr__(self, "width", text)
        super().__post_init__()
        _parse_width_fractions(str(self.width))

    def width_by_worker(self, num_workers: int) -> list[float]:
        """Return the fraction of each layer that each worker trains. Raises `StrategyError` if too many are given."""
        fractions = _parse_width_fractions(str(self.width))
        if len(fractions) > num_workers:
            raise StrategyError(f"width={self.width} needs {len(fractions)} workers or more, not {num_workers}")
        return [fractions[rank % len(fractions)] for rank in range(num_workers)]

    @property
    def steps_per_period(self) -> int:
        return self.period

    @property
    def profiling_steps(self) -> int:
        return 0

    def roles(self, num_workers: int) -> Roles:
        self.width_by_worker(num_workers)  # raises if there are more widths than workers
        return Roles()

    def check_task(self, task: Task, num_workers: int) -> None:
        if isinstance(task, TimingOnlyTask):
            raise _needs_task_error()
        model = task.build_model(0)
        if any(has_gradient_hooks(parameter) for parameter in model.parameters()):
            raise StrategyError("msfusion cannot apply gradient hooks to slices of parameters.\n  use local_sgd")
        # Both calls raise if the model is unsuitable.
        create_submodel_builder(task, model, self.width_by_worker(num_workers))
        if self.contrastive_weight:
            loss_and_final_features(task, model, task.example_batch(2))

    def bind(self, ctx: Context, task: Task) -> Worker:
        if ctx.uses_meta_tensors:
            raise _needs_task_error()
        return SubmodelWorker(ctx, task, self)


@describes(MSFusion)
class MSFusionClaims(Claims):
    """The results that `msfusion` must reproduce."""

    matches_single_process = False

    def equivalences(self) -> Sequence[Equivalence]:
        full_width = MSFusion(width=1.0, contrastive_weight=0.0, period=2)
        every_step = MSFusion(width=1.0, contrastive_weight=0.0, period=1)
        return (
            Equivalence(full_width, "equals", Single(), num_workers=1),
            Equivalence(full_width, "close", LocalSGD(period=2), num_workers=2),
            Equivalence(every_step, "close", DDP(), num_workers=2, needs_linear_optimizer=True),
        )


def _needs_task_error() -> StrategyError:
    return StrategyError(
        "msfusion slices a model's layers, which a timing-only run lacks.\n  use compare with {}",
        Option("task", Placeholder("NAME")),
    )


def _parse_width_fractions(text: str) -> list[float]:
    try:
        fractions = [float(part) for part in text.split("+")]
    except ValueError:
        fractions = []
    if not fractions or not all(0 < fraction <= 1 for fraction in fractions):
        raise StrategyError(f"msfusion: width={text} is not valid; give fractions in (0, 1], like 0.5 or 0.25+0.5")
    return fractions


def create_submodel_builder(task: Task, model: nn.Module, widths: Sequence[float]) -> SubmodelBuilder:
    """Analyze how a task's model can be narrowed to `widths`. Raises `StrategyError` if no layer can."""
    batch = task.example_batch(2)

    def run_forward(module: nn.Module) -> object:
        return task.compute_loss(module, batch.map(torch.clone))

    builder = SubmodelBuilder(model, run_forward, widths)
    if min(widths) < 1 and not builder.groups:
        reason = "; ".join(builder.rejected) or "it has no hidden width between linear, convolution or attention layers"
        raise StrategyError(f"msfusion cannot narrow this model: {reason}.\n  use local_sgd, which trains all of it")
    return builder


class SubmodelWorker(Stateful, Worker):
    """Trains a sliding slice of every layer, and averages the slices of all workers after each round of steps.

    Attributes:
        model: The full model, on the CPU. Parts of it are out of date until `gather_full_model` is called.
    """

    saved = (
        "model",
        "_submodel",
        "_submodel_optimizer",
        "_contrastive",
        "_exchange",
        "_num_steps",
        "_round_samples",
        "_local_batch",
    )

    @untimed()
    def __init__(self, ctx: Context, task: Task, strategy: MSFusion) -> None:
        self._ctx = ctx
        self._task = task
        self._period = strategy.period
        self._widths = strategy.width_by_worker(ctx.num_workers)
        self._windows = RollingNeuronWindows(
            shift=strategy.shift, stagger=strategy.stagger, overlap_rounds=strategy.overlap_rounds
        )
        self._num_steps = 0
        self._round_samples = 0  # samples since the last average
        self._local_batch = 0
        self.model = task.build_model(ctx.seed)
        check_same_weights(self.model, ctx)
        self._builder = create_submodel_builder(task, self.model, self._widths)
        self._submodel = self._builder.build_submodel(self._widths[ctx.rank], strategy.rescale).to(ctx.device)
        self._latest_slices: dict[int, list[SubmodelSlice]] = {}
        first_slices = self._worker_slices_for_round(0)
        first_slices[ctx.rank].copy_to_submodel(self.model, self._submodel)
        self._contrastive = None
        if strategy.contrastive_weight:
            self._contrastive = ModelContrastiveLoss(
                task, self._submodel, strategy.contrastive_weight, strategy.temperature
            )
        self._submodel_optimizer = OptimizerStep(task, self._submodel)
        # Most optimizers start without state, but Adagrad creates its own in the constructor.
        self._initial_optimizer_state = {}
        for parameter, state in self._submodel_optimizer.optimizer.state.items():
            self._initial_optimizer_state[parameter] = copy.deepcopy(state)
        self._backward = TaskBackward(task, self._submodel, scaler=self._submodel_optimizer.scaler)
        # Rescaled inputs enlarge the gradients, which would make the task's SGD learning rate too high.
        self._gradient_scale = self._widths[ctx.rank] if strategy.rescale else 1.0
        self._trainable = {name: p for name, p in self.model.named_parameters() if p.requires_grad}
        self._exchange = OverlapExchange(ctx, sum(parameter.numel() for parameter in self._trainable.values()))
        self.notes = (self._describe_slice_sizes(first_slices), *self._builder.rejected)

    def _describe_slice_sizes(self, slices: Sequence[SubmodelSlice]) -> str:
        total_numel = sum(parameter.numel() for parameter in self._trainable.values())
        shares = []
        for part in slices:
            numel = sum(part.shape(name).numel() for name in self._trainable)
            share = f"{numel / total_numel:.0%}"
            if share not in shares:
                shares.append(share)
        return f"a worker trains {' or '.join(shares)} of the parameters at a time"

    @property
    def nonfinite_flag_param(self) -> Tensor:
        return find_nonfinite_flag_param(self._submodel)

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take().to(self._ctx.device)
        with trace_forward(self._submodel):
            if self._contrastive:
                loss, objective = self._contrastive.compute_losses(batch)
            else:
                loss = self._task.compute_loss(self._submodel, batch)
                objective = loss
            self._backward.count_loss_items(objective, batch)
            self._backward.backward(objective, batch, self._gradient_scale)
        self._backward.check_overflow(loss.mean.detach())
        self._submodel_optimizer.step()
        self._submodel_optimizer.zero_grad()
        self._num_steps += 1
        self._round_samples += batch.num_samples
        self._local_batch = batch.num_samples
        if self._num_steps % self._period == 0:
            self._average_and_load_next_slice()
        return StepResult(loss.mean.item(), batch.num_samples, items=loss.items)

    @untimed()
    def _worker_slices_for_round(self, round_index: int) -> list[SubmodelSlice]:
        """Return the part of the model that each worker trains between two model averages.

        The slices depend only on the round, so every worker knows those of the others without a message.
        """
        if round_index in self._latest_slices:  # each round is asked for twice: as the next, and as the finished one
            return self._latest_slices[round_index]
        windows = {}
        for index, group in enumerate(self._builder.groups):
            widths = [self._builder.num_kept_units(group, fraction) for fraction in self._widths]
            windows[group] = self._windows.neuron_indices_by_worker(group.num_units, widths, index, round_index)
        slices = []
        for rank in range(self._ctx.num_workers):
            units = {group: units_by_rank[rank] for group, units_by_rank in windows.items()}
            slices.append(SubmodelSlice(self.model, units))
        self._latest_slices = {round_index: slices}
        return slices

    @torch.no_grad()
    def _average_and_load_next_slice(self) -> None:
        """Average the sub-models where they overlap, and load this worker's next slice."""
        rank = self._ctx.rank
        round_index = (self._num_steps - 1) // self._period
        slices = self._worker_slices_for_round(round_index)
        next_slices = self._worker_slices_for_round(round_index + 1)
        own_slice = slices[rank]
        next_slice = next_slices[rank]
        with untimed():
            own_slice.copy_from_submodel(self.model, self._submodel)
            flat = self._flatten_model()
            positions = self._flat_positions(slices)
            next_positions = self._flat_positions(next_slices)
            own_values = flat[positions[rank]]

        self._exchange.average(flat, positions, next_positions, weight=self._round_samples / self._period)

        with untimed():
            if self._contrastive:
                # The negative has this worker's own weights from before the average, wherever it trained them.
                self._unflatten_model(flat.index_put((positions[rank],), own_values))
                next_slice.copy_to_submodel(self.model, self._contrastive.negative)
            self._unflatten_model(flat)
            next_slice.copy_to_submodel(self.model, self._submodel)
            if self._contrastive:
                next_slice.copy_to_submodel(self.model, self._contrastive.positive)
            has_moved = any(not kept.equal(next_slice.kept[key]) for key, kept in own_slice.kept.items())
            if has_moved:
                self._reset_optimizer_state()
        self._round_samples = 0

    @untimed()
    def _flatten_model(self) -> Tensor:
        return torch.cat([parameter.detach().flatten() for parameter in self._trainable.values()])

    @untimed()
    def _unflatten_model(self, flat: Tensor) -> None:
        parameters = list(self._trainable.values())
        for parameter, values in zip(parameters, flat.split([p.numel() for p in parameters]), strict=True):
            parameter.detach().copy_(values.view(parameter.shape))

    @untimed()
    def _flat_positions(self, slices: Sequence[SubmodelSlice]) -> list[Tensor]:
        """Return, for each slice, the indices of its elements in the flattened model."""
        pieces: list[list[Tensor]] = [[] for _ in slices]
        offset = 0
        for name, parameter in self._trainable.items():
            numbers = torch.arange(offset, offset + parameter.numel()).view(parameter.shape)
            for own_pieces, part in zip(pieces, slices, strict=True):
                own_pieces.append(numbers[part.index(name)].flatten())
            offset += parameter.numel()
        return [torch.cat(own_pieces) for own_pieces in pieces]

    def _reset_optimizer_state(self) -> None:
        """Reset momentum and other optimizer state, which belongs to the neurons that this worker trained before."""
        state = self._submodel_optimizer.optimizer.state
        state.clear()
        for parameter, initial_state in self._initial_optimizer_state.items():
            state[parameter] = copy.deepcopy(initial_state)

    def finish(self) -> None:
        if self._round_samples:
            self._average_and_load_next_slice()
        self.prepare_evaluation()

    def gather_full_model(self) -> None:
        flat = self._flatten_model()
        self._exchange.gather(flat)
        self._unflatten_model(flat)

    def prepare_evaluation(self) -> None:
        self.gather_full_model()
        self._recompute_batch_norm_statistics()

    @untimed()
    @torch.no_grad()
    def _recompute_batch_norm_statistics(self) -> None:
        """Estimate the full model's running statistics on all workers' data. Those of sub-models do not apply to it."""
        ctx = self._ctx
        norms: list[Any] = []
        for module in self.model.modules():
            if module.training and getattr(module, "track_running_stats", False):
                norms.append(module)
        if not norms or not self._builder.groups:
            return
        momenta = [norm.momentum for norm in norms]
        for norm in norms:
            norm.reset_running_stats()
        batch_size = torch.tensor(self._local_batch, device=ctx.device)
        dist.all_reduce(batch_size, group=ctx.workers)
        batches = self._task.batches(ctx.rank, ctx.num_workers, int(batch_size), ctx.seed)
        for count in range(1, _NUM_BATCH_NORM_CALIBRATION_BATCHES + 1):
            for norm in norms:
                norm.momentum = 1 / count  # turns the moving average into the plain mean of the batches so far
            with fork_rng(count):
                self._task.compute_loss(self.model, batches.take())
        for norm, momentum in zip(norms, momenta, strict=True):
            norm.momentum = momentum
            statistics = torch.stack([norm.running_mean, norm.running_var]).to(ctx.device) / ctx.num_workers
            dist.all_reduce(statistics, group=ctx.workers)
            norm.running_mean.copy_(statistics[0])
            norm.running_var.copy_(statistics[1])

    def close(self) -> None:
        self._backward.close()
