"""MsANN: multigrid training, which cycles through coarse and fine resolutions of a model's weights."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Annotated, Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.common.options import Option, Placeholder
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat.modules import has_gradient_hooks
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.gradients.backward import first_element
from geartrain.core.gradients.buckets import find_nonfinite_flag_param
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.optim.shardability import check_optimizer_shardable
from geartrain.core.options.fields import Count, Range
from geartrain.core.strategy import Paper, Requirements, Strategy
from geartrain.core.strategy_api import Batches, Context, StepResult, Task, TaskWorker, Worker
from geartrain.core.sync.initial_sync import check_same_weights
from geartrain.core.task.initial_model import take_initial_model
from geartrain.papers.msann.multiresolution_weight import MultiResolutionWeight, ProlongationKind
from geartrain.simulator.descriptions import describes
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies.data_parallel.ddp import DDP


@dataclass(frozen=True, kw_only=True)
class MsANN(Strategy):
    """Writes each weight as a sum of several resolutions, and trains one resolution per step, in multigrid cycles.

        W = V0 + P V1 P^T + P P V2 P^T P^T + ...      P doubles the rows or columns and has orthonormal columns
        cycle(l)    train V_l;  `coarse_visits` times: cycle(l + 1), train V_l;  train V_l
        train V_l   `smoothing_steps` steps: all-reduce the gradient of V_l, and step that level's own optimizer

    Training begins with one step on each level, from coarse to fine. The result is an ordinary model with weights W.

    Differs from the paper: by default, coarse levels start at zero, so the model keeps its initialization. Odd sizes
    and convolutions, whose channels are coarsened, are supported. Data parallelism is our addition. As in the
    authors' script, no values move between the levels, since that would not change W.

    Args:
        depth: number of coarse levels; 0: ordinary training.
        coarse_visits: visits of the next coarser level per cycle; 1 is a V-cycle and 2 a W-cycle.
        smoothing_steps: consecutive steps on a level.
        prolongation: the features that share a coarse weight. "path": neighbors in a sequence. "grid": neighbors in a
            flattened square image. "shuffled": random pairs, as a control.
        coarse_init: "zero", or "random": coarse weights get Glorot's normal initialization, as in the authors' code.
            That adds noise to the model's own weights, so do not use it on pretrained ones.

    Costs, per worker and step on level l: an all-reduce of about 1/4^l of the gradient bytes. Every step runs the whole
    model and sums the levels, so it computes more than one of `ddp`. A third more weights, gradients and optimizer
    state, and two more copies of the weights.

    Use it only if neighboring inputs or outputs are correlated, as in signals and images, and the network limits the
    step time. It saves weight updates and bytes, but needs more time to compute.

    Example:
        >>> [MsANN(depth=1, coarse_visits=1).resolution_level_at_step(step) for step in range(7)]
        [1, 0, 0, 1, 1, 0, 0]
    """

    name = "msann"
    summary = "multigrid training: each step updates and all-reduces one resolution of the weights"
    paper = Paper(
        title="Multilevel Artificial Neural Network Training for Spatially Correlated Learning",
        authors="C. B. Scott, Eric Mjolsness",
        year=2019,
        venue="arXiv 1806.05703",
        section="abstract; the maps and the cycle are those of the authors' published code",
    )
    effect = "partial"
    requirements = Requirements(modules=True)
    on_resize = "equal"
    attach_unsupported_reason = "it reparametrizes the model and builds one optimizer per level"

    depth: Annotated[int, Range(0, 8)] = 2
    coarse_visits: Annotated[int, Range(0, 4)] = 2
    smoothing_steps: Count = 1
    prolongation: ProlongationKind = "path"
    coarse_init: Literal["zero", "random"] = "zero"

    def resolution_level_at_step(self, step: int) -> int:
        """Return the weight resolution (multigrid level, 0 is the finest) that is trained in a zero-based step."""
        if step <= self.depth:  # the first pass from coarse to fine
            return self.depth - step
        cycle = _multigrid_cycle(0, self.depth, self.coarse_visits)
        num_visits = (step - self.depth - 1) // self.smoothing_steps
        return cycle[num_visits % len(cycle)]

    @property
    def steps_per_period(self) -> int:
        return self.smoothing_steps * len(_multigrid_cycle(0, self.depth, self.coarse_visits))

    @property
    def profiling_steps(self) -> int:
        return self.depth

    def check_task(self, task: Task, num_workers: int) -> None:
        if isinstance(task, TimingOnlyTask):
            raise StrategyError(
                "msann reparametrizes a model's layers, which a workload lacks.\n  use compare with {}",
                Option("task", Placeholder("NAME")),
            )
        model = task.build_model(0)
        check_optimizer_shardable(task.build_optimizer(model), "model", self.name)
        if self.depth > 0 and any(has_gradient_hooks(parameter) for parameter in model.parameters()):
            raise StrategyError("msann cannot apply the parameters' gradient hooks to coarse levels.\n  use ddp")
        for name, module in model.named_modules():
            if parametrize.is_parametrized(module):
                raise StrategyError(f"msann cannot coarsen {name!r}, which already has a parametrization.\n  use ddp")
            if getattr(module, "sparse", False) or getattr(module, "max_norm", None):
                raise StrategyError(f"msann cannot coarsen the embedding {name!r}.\n  leave out sparse= and max_norm=")

    def bind(self, ctx: Context, task: Task) -> Worker:
        return MultigridWorker(ctx, task, self)


@describes(MsANN)
class MsANNClaims(Claims):
    """The results that `msann` must reproduce."""

    matches_single_process = False

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(MsANN(depth=0), "equals", DDP()),)


@cache
def _multigrid_cycle(level: int, depth: int, coarse_visits: int) -> tuple[int, ...]:
    """Return the weight resolutions that a multigrid cycle starting at `level` trains, in order."""
    levels = [level]
    if level < depth:
        for _ in range(coarse_visits):
            levels.extend(_multigrid_cycle(level + 1, depth, coarse_visits))
            levels.append(level)
    levels.append(level)
    return tuple(levels)


class _SingleResolutionOptimizerStep(OptimizerStep):
    """The task's optimizer, with each named parameter replaced by its component at one resolution."""

    def __init__(self, task: Task, model: nn.Module, variables: Mapping[str, nn.Parameter]) -> None:
        super().__init__(task, model)
        replacements = {model.get_parameter(name): [variable] for name, variable in variables.items()}
        self.replace_parameters(replacements)
        self._named_parameters = dict(variables)


class MultigridWorker(Worker):
    """Trains a model whose weights are sums of several resolutions, each with its own optimizer and gradient buckets.

    Attributes:
        model: An ordinary copy of the model, which `gather_full_model` sets to the effective weights.
    """

    @untimed()
    def __init__(self, ctx: Context, task: Task, strategy: MsANN) -> None:
        depth = strategy.depth
        self._level_of_step = strategy.resolution_level_at_step
        self._num_steps = 0
        self._nonfinite_flag = torch.zeros(1, device=ctx.device)
        self.model = take_initial_model(task, ctx.seed).to(ctx.device)
        model = task.build_model(ctx.seed).to(ctx.device)
        check_same_weights(nn.ParameterList(model.parameters()), ctx)
        self._multilevel_model = model

        # Each level maps the name of a parameter to its variable at that resolution.
        self._originals = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._weights = {
            name: MultiResolutionWeight(p, depth, strategy.prolongation) for name, p in self._originals.items()
        }
        if strategy.coarse_init == "random":
            generator = torch.Generator().manual_seed(derive_seed(ctx.seed, 0, "coarse weights"))
            for weight in self._weights.values():
                weight.randomize_corrections(generator)
        self._levels = [self._originals]
        for index in range(depth):
            self._levels.append({name: weight.corrections[index] for name, weight in self._weights.items()})

        # The optimizers look parameters up by name, and a parametrization renames them, so they are built first.
        self._optimizers = [_SingleResolutionOptimizerStep(task, model, variables) for variables in self._levels]
        self._register_parametrizations()

        self._level_workers = []
        for level, optimizer in enumerate(self._optimizers):
            # DDP puts only trainable parameters in its buckets, so each worker all-reduces a single level.
            self._freeze_other_resolutions(level)
            self._level_workers.append(TaskWorker(ctx, task, DDP().attach, model=model, optimizer=optimizer))

    def _register_parametrizations(self) -> None:
        by_parameter = {self._originals[name]: weight for name, weight in self._weights.items()}
        for module in list(self._multilevel_model.modules()):
            for name, parameter in list(module.named_parameters(recurse=False, remove_duplicate=False)):
                if parameter in by_parameter:  # tied parameters share one parametrization
                    parametrize.register_parametrization(module, name, by_parameter[parameter])

    def _freeze_other_resolutions(self, trained_level: int) -> None:
        for level, variables in enumerate(self._levels):
            for variable in variables.values():
                variable.requires_grad_(level == trained_level)

    @property
    def nonfinite_flag_param(self) -> Tensor:
        return self._nonfinite_flag

    def step(self, batches: Batches) -> StepResult:
        level = self._level_of_step(self._num_steps)
        self._freeze_other_resolutions(level)
        result = self._level_workers[level].step(batches)
        # The learning rate follows the global step, however rarely a level is trained.
        for optimizer in self._optimizers:
            if optimizer is not self._optimizers[level]:
                optimizer.advance_lr_schedule()
        # The flag is in a trainable parameter, which is another one on each level.
        flag_param = find_nonfinite_flag_param(self._multilevel_model)
        self._nonfinite_flag.copy_(first_element(flag_param.detach()))
        self._num_steps += 1
        return replace(result, values={**result.values, "level": level})

    @untimed()
    @torch.no_grad()
    def gather_full_model(self) -> None:
        self.model.load_state_dict(self._multilevel_model.state_dict(), strict=False)  # buffers and frozen parameters
        for name, weight in self._weights.items():
            self.model.get_parameter(name).copy_(weight(self._originals[name]))

    def model_state_dict(self) -> dict[str, Any]:
        self.gather_full_model()
        return self.model.state_dict()

    def state_dict(self) -> dict[str, Any]:
        return {
            "model": self.model_state_dict(),
            "levels": self._multilevel_model.state_dict(),
            "level_optimizers": [optimizer.state_dict() for optimizer in self._optimizers],
            "num_steps": self._num_steps,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._multilevel_model.load_state_dict(state["levels"])
        for optimizer, saved in zip(self._optimizers, state["level_optimizers"], strict=True):
            optimizer.load_state_dict(saved)
        self._num_steps = state["num_steps"]

    def close(self) -> None:
        for worker in self._level_workers:
            worker.close()
