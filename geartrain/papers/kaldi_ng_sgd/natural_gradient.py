"""`NaturalGradient`: an optimizer whose linear layers take natural-gradient steps, estimated online.

    y = x W' + b, for rows x (with a 1 appended) and v = d loss / d y of a backward:
        [W b].grad = sum v' x   becomes   sum v~' x~,     x~ = scale * x G^-1,  and v~ likewise with a G of its own

    F = R' diag(d) R + rho I               what x'x is on average: R has few rows, which are orthonormal
    G = F + alpha tr(F)/dim I              smoothed
    scale                                  keeps sum |x~|^2 = sum |x|^2

    now and then   T = eta X'X / n + (1 - eta) F;   R T = U diag(s) R~       (thin SVD: one step of the power method)
                   R <- R~;   rho <- (tr T - sum s) / (dim - rank);   d <- s - rho

It happens inside backward, so gradients are clipped, exchanged and compressed as any others.

Source: Povey, Zhang and Khudanpur, 2015, arXiv 1410.7455, with the constants of Kaldi's code. There R is found from the
eigenvectors of R T T'R', and made orthonormal again where it has become inexact; the SVD gives the same without that.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat.modules import is_view
from geartrain.core.optim.optimizer_wrapper import OptimizerWrapper

# Lower bounds on d and rho. The second is relative to the largest s.
_EIGENVALUE_ABSOLUTE_FLOOR = 1e-10
_EIGENVALUE_RELATIVE_FLOOR = 5e-4
_FISHER_HISTORY_SAMPLES = 2000  # rows
# The estimate is updated in every warm-up call, and then periodically. This is the timing of Kaldi's nnet2, which the
# paper used; nnet3 warms up for one more call.
_WARMUP_CALLS = 10
_FISHER_UPDATE_PERIOD = 4

_preconditioned_layers: WeakSet[nn.Module] = WeakSet()
"""Layers that already have a natural-gradient preconditioner."""


@dataclass(frozen=True, eq=False)
class InverseFisherPreconditioner:
    """Preconditions a layer's inputs or output gradients with the inverse of a low-rank Fisher factor.

    The smoothed factor is G = R^T diag(d) R + beta I, and each row is multiplied by scale * beta * G^-1.

    Attributes:
        basis: The orthonormal directions R, of shape `(rank, dim)`.
        damping: The fraction d / (beta + d) that is removed along each direction, of shape `(rank,)`.
        scale: Scalar that restores the norm of the rows.
    """

    basis: Tensor
    damping: Tensor
    scale: Tensor

    def __call__(self, rows: Tensor) -> Tensor:
        coefficients = rows @ self.basis.T
        return self.scale * (rows - (coefficients * self.damping) @ self.basis)


class OnlineFisherEstimate:
    """Running low-rank estimate of a Fisher factor: the second moment of a layer's inputs or output gradients.

    The estimate is R^T diag(d) R + rho I, where R has orthonormal rows. Recent samples have more weight.

    Args:
        rank: Number of rows of R, less than the input dimension.
        alpha: Smoothing, at least 0. Larger values give results closer to plain gradients.

    Attributes:
        basis, scales, residual: R, d and rho. They are unset until the first call of `precondition`.
    """

    basis: Tensor
    scales: Tensor
    residual: Tensor

    def __init__(self, rank: int, alpha: float) -> None:
        self._rank = rank
        self._alpha = alpha
        self._calls = 0

    def precondition(self, rows: Tensor) -> tuple[Tensor, InverseFisherPreconditioner]:
        """Multiply a layer's `(n, dim)` inputs or output gradients by the inverse Fisher factor.

        Returns the result and the inverse that was used. The rows also update the running estimate of the factor.
        """
        if self._calls == 0:
            self._initialize(rows)
        dim = rows.shape[1]
        beta = self.residual * (1 + self._alpha) + self._alpha / dim * self.scales.sum()
        damping = self.scales / (beta + self.scales)
        inverse = InverseFisherPreconditioner(self.basis, damping, scale=torch.ones_like(self.residual))
        natural = inverse(rows)
        norm_before = rows.norm()
        norm_after = natural.norm()
        scale = torch.where(norm_after > 0, norm_before / norm_after, 1.0)
        # The update comes last, so that rows are preconditioned with an estimate from earlier batches.
        self._calls += 1
        calls_after_warmup = self._calls - _WARMUP_CALLS
        if calls_after_warmup <= 0 or calls_after_warmup % _FISHER_UPDATE_PERIOD == 0:
            self._update(rows)
        return natural.mul_(scale), replace(inverse, scale=scale)

    def _initialize(self, rows: Tensor) -> None:
        """Initialize the low-rank Fisher estimate from the first batch of layer inputs or output gradients.

        Basis vector r starts with nonzeros at positions r, r + rank, r + 2 rank, ...
        """
        dim = rows.shape[1]
        rank = min(self._rank, dim - 1)
        columns = torch.arange(dim, device=rows.device)
        is_nonzero = columns % max(rank, 1) == columns[:rank, None]
        magnitudes = 1 + 0.1 * (columns < rank)  # as in Kaldi, the first nonzero of each vector is 1.1
        stripes = is_nonzero.to(rows) * magnitudes
        self.basis = nn.functional.normalize(stripes)
        self.scales = rows.new_full((rank,), _EIGENVALUE_ABSOLUTE_FLOOR)
        self.residual = rows.new_full((), _EIGENVALUE_ABSOLUTE_FLOOR)
        num_iterations = 3 if len(rows) > rank else 1
        for _ in range(num_iterations):
            self._update(rows)

    def _update(self, rows: Tensor) -> None:
        """Take one step of the power method on T, a weighted mean of the old estimate and these rows' moment."""
        rank, dim = self.basis.shape
        num_rows = len(rows)
        if rank == 0:
            return
        eta = min(1 - math.exp(-num_rows / _FISHER_HISTORY_SAMPLES), 0.9)
        trace = self.scales.sum() + dim * self.residual
        projected = (self.scales + self.residual)[:, None] * self.basis  # R F
        new = eta / num_rows * (rows @ self.basis.T).T @ rows + (1 - eta) * projected  # R T
        new_trace = eta / num_rows * rows.square().sum() + (1 - eta) * trace
        # Ignore non-finite input, such as an overflow caused by a gradient scaler.
        finite = new.isfinite().all() & new_trace.isfinite()
        new = torch.where(finite, new, projected)
        new_trace = torch.where(finite, new_trace, trace)
        _, singular_values, basis = torch.linalg.svd(new, full_matrices=False)
        self.basis = basis.contiguous()  # same layout as after a resume, so that matmuls round the same
        residual = (new_trace - singular_values.sum()) / (dim - rank)  # keeps the trace
        floor = (_EIGENVALUE_RELATIVE_FLOOR * singular_values.max()).clamp(min=_EIGENVALUE_ABSOLUTE_FLOOR)
        self.scales = torch.maximum(singular_values - residual, floor)
        self.residual = torch.maximum(residual, floor)

    def state_dict(self) -> dict[str, Any]:
        if self._calls == 0:
            return {"calls": 0}
        return {"calls": self._calls, "basis": self.basis, "scales": self.scales, "residual": self.residual}

    def load_state_dict(self, state: dict[str, Any], device: torch.device) -> None:
        self._calls = state["calls"]
        if self._calls:
            self.basis = state["basis"].to(device)
            self.scales = state["scales"].to(device)
            self.residual = state["residual"].to(device)


@dataclass(frozen=True, kw_only=True)
class NaturalGradientOptions:
    """Options of the preconditioner. See `NaturalGradient` for their meaning."""

    rank_in: int
    rank_out: int
    alpha: float
    max_change: float | None
    loss_scale: Callable[[], float] = lambda: 1.0


@dataclass(frozen=True)
class _WeightPreconditioner:
    """What a backward pass needs to turn a layer's weight gradient into its natural gradient.

    Attributes:
        bias_gradient: The plain gradient of the bias, which is preconditioned as one more column of the weight.
    """

    inverse_in: InverseFisherPreconditioner
    inverse_out: InverseFisherPreconditioner
    bias_gradient: Tensor


class _LinearPreconditioner:
    """Preconditions one linear layer's gradients, from inputs and output gradients seen in backward."""

    def __init__(self, module: nn.Linear, options: NaturalGradientOptions, get_lr: Callable[[], Any]) -> None:
        self._module = module
        self._options = options
        self._get_lr = get_lr
        self.inputs = OnlineFisherEstimate(min(options.rank_in, (module.in_features + 1) // 2), options.alpha)
        self.outputs = OnlineFisherEstimate(min(options.rank_out, (module.out_features + 1) // 2), options.alpha)
        self._has_bias = module.bias is not None and module.bias.requires_grad
        # The rows x and v of the current backward pass, with one entry for each call of the layer.
        self._input_rows: list[Tensor] = []
        self._gradient_rows: list[Tensor] = []
        self._weight_preconditioner: _WeightPreconditioner | None = None
        self._natural_bias_grad: Tensor | None = None
        # Holding a reference makes autograd always copy the gradient. Otherwise it copies only sometimes, and simulated
        # times differ between runs.
        self._held: list[Tensor] = []
        self._hooks = [
            module.register_forward_hook(self._on_forward),
            module.weight.register_hook(self._precondition_weight_gradient),
        ]
        if self._has_bias:
            self._hooks.append(module.bias.register_hook(self._precondition_bias_gradient))
        _preconditioned_layers.add(module)

    def _on_forward(self, module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
        self._held.clear()
        if not output.requires_grad:
            return output
        # The output for a batch of sequences is a view, which loses its hooks if the next layer works in place.
        if is_view(output):
            with untimed():
                output = output.clone()
        output.register_hook(partial(self._collect_inputs_and_grads, inputs[0].detach()))
        return output

    def _collect_inputs_and_grads(self, x: Tensor, v: Tensor) -> None:
        x = x.reshape(-1, x.shape[-1]).to(self._compute_dtype)
        v = v.reshape(-1, v.shape[-1]).to(self._compute_dtype)
        if self._has_bias:
            x = nn.functional.pad(x, (0, 1), value=1.0)
        self._input_rows.append(x)
        self._gradient_rows.append(v)

    @property
    def _compute_dtype(self) -> torch.dtype:
        return torch.promote_types(self._module.weight.dtype, torch.float32)

    @torch.no_grad()
    def _compute_natural_gradients(self) -> None:
        """Apply the inverse Fisher factors to the layer's saved inputs and output gradients, once per backward.

        The results are cached for the gradient hooks of the weight and the bias.
        """
        if not self._input_rows:
            return
        x = torch.cat(self._input_rows)
        v = torch.cat(self._gradient_rows)
        self._input_rows.clear()
        self._gradient_rows.clear()
        num_rows = len(x)
        # The loss is a mean over the rows, so a per-sample gradient is num_rows times larger.
        natural_x, inverse_in = self.inputs.precondition(x)
        loss_scale = self._options.loss_scale()
        natural_v, inverse_out = self.outputs.precondition(num_rows / loss_scale * v)
        natural_v /= num_rows
        factor = torch.ones_like(inverse_in.scale)
        if self._options.max_change is not None:
            # A bound on the norm of the update, which is a sum of outer products.
            change = self._get_lr() * (natural_x.norm(dim=1) * natural_v.norm(dim=1)).sum()
            factor = (self._options.max_change * num_rows / change).clamp(max=1.0)
        inverse_out = replace(inverse_out, scale=factor * inverse_out.scale)
        self._weight_preconditioner = _WeightPreconditioner(inverse_in, inverse_out, v.sum(0))
        self._natural_bias_grad = factor * (natural_x[:, -1] @ natural_v)
        if loss_scale != 1:
            self._natural_bias_grad *= loss_scale

    @torch.no_grad()
    def _precondition_weight_gradient(self, gradient: Tensor) -> Tensor:
        """Precondition the weight gradient with the inverse input and output Fisher factors.

        This equals the sum of outer products of the preconditioned rows, and also covers tied weights.
        """
        self._compute_natural_gradients()
        pending = self._weight_preconditioner
        self._weight_preconditioner = None
        if pending is None:  # the weight was used without calling the layer
            return gradient
        augmented = gradient.to(self._compute_dtype)
        if self._has_bias:
            augmented = torch.cat([augmented, pending.bias_gradient[:, None]], 1)
        natural = pending.inverse_in(pending.inverse_out(augmented.T).T)
        return self._retain_until_next_forward(natural[:, : gradient.shape[1]].to(gradient.dtype))

    @torch.no_grad()
    def _precondition_bias_gradient(self, gradient: Tensor) -> Tensor:
        self._compute_natural_gradients()
        pending = self._natural_bias_grad
        self._natural_bias_grad = None
        if pending is None:
            return gradient
        return self._retain_until_next_forward(pending.to(gradient.dtype))

    def _retain_until_next_forward(self, gradient: Tensor) -> Tensor:
        self._held.append(gradient)
        return gradient

    def state_dict(self) -> list[dict[str, Any]]:
        return [self.inputs.state_dict(), self.outputs.state_dict()]

    def load_state_dict(self, state: Sequence[dict[str, Any]]) -> None:
        for fisher, saved in zip((self.inputs, self.outputs), state, strict=True):
            fisher.load_state_dict(saved, self._module.weight.device)

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
        _preconditioned_layers.discard(self._module)


class ModelPreconditioner:
    """Turns the gradients of a model's linear layers into natural gradients until `close` is called.

    Args:
        model: Model whose `nn.Linear` modules are preconditioned, if the optimizer trains them.
        optimizer: Optimizer whose learning rates are used to enforce `max_change`.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, options: NaturalGradientOptions) -> None:
        self._layers = []
        for module, index in _trained_linear_layers(model, optimizer):
            if module in _preconditioned_layers:
                self.close()
                raise StrategyError(
                    "this model's gradients are already preconditioned by NaturalGradient.\n"
                    "  remove it, or give the strategy natural_gradient=false"
                )
            self._layers.append(_LinearPreconditioner(module, options, partial(_learning_rate, optimizer, index)))

    def __len__(self) -> int:
        return len(self._layers)

    def state_dict(self) -> list[list[dict[str, Any]]]:
        """Return each layer's Fisher estimates, in module order."""
        return [layer.state_dict() for layer in self._layers]

    def load_state_dict(self, state: Sequence[Sequence[dict[str, Any]]]) -> None:
        for layer, saved in zip(self._layers, state, strict=True):
            layer.load_state_dict(saved)

    def close(self) -> None:
        """Remove the hooks, restoring plain gradients."""
        for layer in self._layers:
            layer.close()


def _trained_linear_layers(model: nn.Module, optimizer: Optimizer) -> Iterator[tuple[nn.Linear, int]]:
    """Yield each trained linear layer with the index of its weight's parameter group."""
    group_index = {}
    for index, group in enumerate(optimizer.param_groups):
        for parameter in group["params"]:
            group_index[id(parameter)] = index
    for module in model.modules():
        if isinstance(module, nn.Linear) and module.weight.requires_grad and id(module.weight) in group_index:
            yield module, group_index[id(module.weight)]


def _learning_rate(optimizer: Optimizer, group_index: int) -> Any:
    """Look up a group's learning rate. The group cannot be cached, because `load_state_dict` replaces it."""
    return optimizer.param_groups[group_index]["lr"]


class NaturalGradient(OptimizerWrapper):
    """Optimizer wrapper that uses natural gradients for all linear layers, with or without `attach`.

    Other parameters get plain gradients. Every backward pass of the model is preconditioned until `close` is called.
    The loss must be a mean over the samples.

    Args:
        optimizer: The optimizer to wrap; SGD in the paper.
        model: The model being trained.
        rank_in, rank_out: Rank of the Fisher estimates for inputs and output gradients, at least 1.
        alpha: Smoothing, at least 0. A very large value gives plain gradients.
        max_change: Positive bound on a layer's change per step and per row of the batch, or None. Use None with a
            gradient scaler, which scales the bounded quantity.

    Raises:
        StrategyError: If an option is out of range, the model is already preconditioned, or no linear layer is trained.

    Example:
        optimizer = NaturalGradient(torch.optim.SGD(model.parameters(), lr=0.1), model)
        loss_of(model).backward()
        optimizer.step()
    """

    def __init__(
        self,
        optimizer: Optimizer,
        model: nn.Module,
        *,
        rank_in: int = 20,
        rank_out: int = 80,
        alpha: float = 4.0,
        max_change: float | None = 0.075,
    ) -> None:
        super().__init__(optimizer, optimizer.step)
        is_valid = rank_in >= 1 and rank_out >= 1 and alpha >= 0 and (max_change is None or max_change > 0)
        if not is_valid:
            raise StrategyError(
                f"invalid rank_in={rank_in}, rank_out={rank_out}, alpha={alpha}, max_change={max_change}; "
                "expected ranks >= 1, alpha >= 0, and max_change > 0 or None"
            )
        options = NaturalGradientOptions(rank_in=rank_in, rank_out=rank_out, alpha=alpha, max_change=max_change)
        self.layers = ModelPreconditioner(model, optimizer, options)
        if len(self.layers) == 0:
            raise StrategyError(
                "the optimizer trains no nn.Linear of this model, so no gradient would be preconditioned.\n"
                "  pass the model whose parameters the optimizer has"
            )

    @property
    def optimizer(self) -> Optimizer:
        """The wrapped optimizer, exposed so that `geartrain.attach` can unwrap it."""
        return self.wrapped

    def state_dict(self) -> dict[str, Any]:
        """Return the wrapped optimizer's state together with the Fisher estimates."""
        return {**self.wrapped.state_dict(), "natural_gradient": self.layers.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the optimizer state and the Fisher estimates. A plain optimizer's state dict is also accepted."""
        optimizer_state = dict(state_dict)
        estimates = optimizer_state.pop("natural_gradient", None)
        self.wrapped.load_state_dict(optimizer_state)
        if estimates is not None:
            self.layers.load_state_dict(estimates)

    def close(self) -> None:
        """Remove the hooks, restoring plain gradients."""
        self.layers.close()
