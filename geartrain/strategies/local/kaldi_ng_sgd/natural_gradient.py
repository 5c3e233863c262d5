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
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.perf.capture.accounting import apart
from geartrain.training.attach.optimizer_wrapper import Facade

_LEAST, _LEAST_SHARE = 1e-10, 5e-4  # of d and rho: by itself, and of the largest s
_HISTORY = 2000  # rows
_ALWAYS, _PERIOD = 10, 4  # the first calls all update the estimate, later ones now and then

_natural: WeakSet[nn.Module] = WeakSet()
"""Layers whose gradients are natural already."""


@dataclass(frozen=True, eq=False)
class Inverse:
    """Multiplies rows by scale * beta * G^-1.

    Attributes:
        basis: R, (rank, dim).
        damping: d / (beta + d), (rank,).
        scale: a scalar.
    """

    basis: Tensor
    damping: Tensor
    scale: Tensor

    def __call__(self, rows: Tensor) -> Tensor:
        return self.scale * (rows - (rows @ self.basis.T * self.damping) @ self.basis)


class OnlineFisher:
    """F of the rows that were seen, the later ones with more weight.

    Args:
        rank: rows of R, fewer than the rows have columns.
        alpha: smoothing, 0 or more; the larger, the nearer are natural gradients to plain ones.

    Attributes:
        basis, scales, rest: R, d and rho; there are none before the first rows.
    """

    basis: Tensor
    scales: Tensor
    rest: Tensor

    def __init__(self, rank: int, alpha: float) -> None:
        self._rank, self._alpha, self._calls = rank, alpha, 0

    def precondition(self, rows: Tensor) -> tuple[Tensor, Inverse]:
        """x~ of these rows, (n, dim), and the inverse that made it; F then takes the rows in."""
        if self._calls == 0:
            self._begin(rows)
        dim = rows.shape[1]
        beta = self.rest * (1 + self._alpha) + self._alpha / dim * self.scales.sum()
        inverse = Inverse(self.basis, self.scales / (beta + self.scales), torch.ones_like(self.rest))
        natural = inverse(rows)
        before, after = rows.norm(), natural.norm()
        scale = torch.where(after > 0, before / after, 1.0)
        if self._calls < _ALWAYS or self._calls % _PERIOD == 0:
            self._update(rows)
        self._calls += 1
        return natural.mul_(scale), Inverse(inverse.basis, inverse.damping, scale)

    def _begin(self, rows: Tensor) -> None:
        """Row r of R has columns r, r + rank, r + 2 rank, ..."""
        dim = rows.shape[1]
        rank = min(self._rank, dim - 1)
        columns = torch.arange(dim, device=rows.device)
        stripes = (columns % max(rank, 1) == columns[:rank, None]).to(rows) * (1 + 0.1 * (columns < rank))
        self.basis = nn.functional.normalize(stripes)
        self.scales, self.rest = rows.new_full((rank,), _LEAST), rows.new_full((), _LEAST)
        for _ in range(3 if len(rows) > rank else 1):
            self._update(rows)

    def _update(self, rows: Tensor) -> None:
        (rank, dim), num_rows = self.basis.shape, len(rows)
        if rank == 0:
            return
        eta = min(1 - math.exp(-num_rows / _HISTORY), 0.9)
        trace = self.scales.sum() + dim * self.rest
        moved = (self.scales + self.rest)[:, None] * self.basis  # R F
        new = eta / num_rows * (rows @ self.basis.T).T @ rows + (1 - eta) * moved
        new_trace = eta / num_rows * rows.square().sum() + (1 - eta) * trace
        # What is not finite, as where a gradient scaler has tried too much, changes nothing.
        finite = new.isfinite().all() & new_trace.isfinite()
        new, new_trace = torch.where(finite, new, moved), torch.where(finite, new_trace, trace)
        _, sizes, basis = torch.linalg.svd(new, full_matrices=False)
        self.basis = basis.contiguous()  # as it is when it was saved and loaded, so that products round alike
        rest = (new_trace - sizes.sum()) / (dim - rank)
        least = (_LEAST_SHARE * sizes.max()).clamp(min=_LEAST)
        self.scales, self.rest = torch.maximum(sizes - rest, least), torch.maximum(rest, least)

    def state_dict(self) -> dict[str, Any]:
        tensors = {"basis": self.basis, "scales": self.scales, "rest": self.rest} if self._calls else {}
        return {"calls": self._calls, **tensors}

    def load_state_dict(self, state: dict[str, Any], device: torch.device) -> None:
        self._calls = state["calls"]
        if self._calls:
            self.basis, self.scales, self.rest = (state[name].to(device) for name in ("basis", "scales", "rest"))


@dataclass(frozen=True, kw_only=True)
class Settings:
    """See `NaturalGradient`."""

    rank_in: int = 20
    rank_out: int = 80
    alpha: float = 4.0
    max_change: float | None = 0.075


class _Affine:
    """One linear layer: its rows are gathered in a backward, until that reaches its weight or its bias."""

    def __init__(self, module: nn.Linear, settings: Settings, group: Any) -> None:
        self._module, self._settings, self._group = module, settings, group
        ranks = (settings.rank_in, module.in_features), (settings.rank_out, module.out_features)
        self.inputs, self.outputs = (OnlineFisher(min(most, (dim + 1) // 2), settings.alpha) for most, dim in ranks)
        self._has_bias = module.bias is not None and module.bias.requires_grad
        self._rows: list[tuple[Tensor, Tensor]] = []
        self._of_weight: tuple[Inverse, Inverse, Tensor] | None = None
        self._of_bias: Tensor | None = None
        # Autograd copies a gradient that is held here too. It was seen to copy others now and then, so that simulated
        # times differed from run to run.
        self._held: list[Tensor] = []
        self._hooks = [module.register_forward_hook(self._called), module.weight.register_hook(self._weight_gradient)]
        if self._has_bias:
            self._hooks.append(module.bias.register_hook(self._bias_gradient))
        _natural.add(module)

    def _called(self, module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
        self._held.clear()
        if output.requires_grad:
            output.register_hook(partial(self._gather, inputs[0].detach()))

    def _gather(self, x: Tensor, v: Tensor) -> None:
        with apart():
            x, v = (rows.reshape(-1, rows.shape[-1]).to(self._precision) for rows in (x, v))
            self._rows.append((nn.functional.pad(x, (0, 1), value=1.0) if self._has_bias else x, v))

    @property
    def _precision(self) -> torch.dtype:
        return torch.promote_types(self._module.weight.dtype, torch.float32)

    @torch.no_grad()
    def _precondition(self) -> None:
        """x~ and v~ of this backward, once: what the gradients of weight and bias need of them."""
        if not self._rows:
            return
        x, v = map(torch.cat, zip(*self._rows, strict=True))
        self._rows.clear()
        num_rows = len(x)
        # The loss is a mean over the rows: v of a single sample is as many times larger.
        natural_x, inverse_in = self.inputs.precondition(x)
        natural_v, inverse_out = self.outputs.precondition(num_rows * v)
        natural_v /= num_rows
        factor = torch.ones_like(inverse_in.scale)
        if self._settings.max_change is not None:
            change = self._group()["lr"] * (natural_x.norm(dim=1) * natural_v.norm(dim=1)).sum()
            factor = (self._settings.max_change * num_rows / change).clamp(max=1.0)
        self._of_weight = (
            inverse_in,
            Inverse(inverse_out.basis, inverse_out.damping, factor * inverse_out.scale),
            v.sum(0),
        )
        self._of_bias = factor * (natural_x[:, -1] @ natural_v)

    @torch.no_grad()
    def _weight_gradient(self, gradient: Tensor) -> Tensor:
        """[W b].grad times both inverses, which is sum v~' x~, and holds for what else the weight is used for."""
        with apart():
            self._precondition()
            found, self._of_weight = self._of_weight, None
            if found is None:
                return gradient
            inverse_in, inverse_out, of_bias = found
            whole = gradient.to(self._precision)
            if self._has_bias:
                whole = torch.cat([whole, of_bias[:, None]], 1)
            natural = inverse_in(inverse_out(whole.T).T)
            return self._hold(natural[:, : gradient.shape[1]].to(gradient.dtype))

    @torch.no_grad()
    def _bias_gradient(self, gradient: Tensor) -> Tensor:
        with apart():
            self._precondition()
            found, self._of_bias = self._of_bias, None
            return gradient if found is None else self._hold(found.to(gradient.dtype))

    def _hold(self, gradient: Tensor) -> Tensor:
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
        _natural.discard(self._module)


class NaturalLayers:
    """Makes the gradients of a model's linear layers natural, in every backward until `close`.

    Args:
        model: its `nn.Linear` modules that the optimizer trains are taken.
        optimizer: whose learning rates bound the change.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, settings: Settings) -> None:
        self._layers = []
        for module, index in _trained(model, optimizer):
            if module in _natural:
                self.close()
                raise StrategyError(
                    "the gradients of this model are natural already.\n"
                    "  leave out NaturalGradient, or give the strategy natural_gradient=false"
                )
            self._layers.append(_Affine(module, settings, partial(_group, optimizer, index)))

    def __len__(self) -> int:
        return len(self._layers)

    def state_dict(self) -> list[list[dict[str, Any]]]:
        """Of each layer, in the model's order."""
        return [layer.state_dict() for layer in self._layers]

    def load_state_dict(self, state: Sequence[Sequence[dict[str, Any]]]) -> None:
        for layer, saved in zip(self._layers, state, strict=True):
            layer.load_state_dict(saved)

    def close(self) -> None:
        """From now on gradients are plain again."""
        for layer in self._layers:
            layer.close()


def _trained(model: nn.Module, optimizer: Optimizer) -> Iterator[tuple[nn.Linear, int]]:
    """Each linear layer with the number of its weight's parameter group."""
    groups = {id(p): index for index, group in enumerate(optimizer.param_groups) for p in group["params"]}
    for module in model.modules():
        if isinstance(module, nn.Linear) and module.weight.requires_grad and id(module.weight) in groups:
            yield module, groups[id(module.weight)]


def _group(optimizer: Optimizer, index: int) -> dict[str, Any]:
    """Asked each time, as an optimizer that loads a state makes new ones."""
    group: dict[str, Any] = optimizer.param_groups[index]
    return group


class NaturalGradient(Facade):
    """An optimizer that takes its steps with natural gradients of all linear layers, alone or given to `attach`.

    Other parameters take the plain steps of the wrapped optimizer. From here on every backward of the model makes
    natural gradients, until `close`. Losses are means over the samples. A gradient scaler multiplies what `max_change`
    bounds: use None with one.

    Args:
        optimizer: takes the steps; SGD in the paper.
        model: what is trained.
        rank_in, rank_out: directions that are told apart in inputs and in derivatives of outputs; 1 or more.
        alpha: smoothing, 0 or more; plain gradients for a very large one.
        max_change: how far a layer's weights may move in a step, for each row in the batch; above 0, None: no bound.

    Raises StrategyError where the model's gradients are natural already, or no linear layer is trained.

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
        if rank_in < 1 or rank_out < 1 or not alpha >= 0 or (max_change is not None and not max_change > 0):
            raise StrategyError(
                f"rank_in={rank_in}, rank_out={rank_out}, alpha={alpha}, max_change={max_change} cannot be; "
                "give ranks of 1 or more, an alpha of 0 or more and a max_change above 0, or None"
            )
        settings = Settings(rank_in=rank_in, rank_out=rank_out, alpha=alpha, max_change=max_change)
        self.layers = NaturalLayers(model, optimizer, settings)
        if not len(self.layers):
            raise StrategyError(
                "the optimizer trains no nn.Linear of this model, so that all its gradients would be plain.\n"
                "  give the model whose parameters the optimizer has"
            )

    @property
    def optimizer(self) -> Optimizer:
        """The wrapped one, which `attach` looks for."""
        return self.wrapped

    def state_dict(self) -> dict[str, Any]:
        """That of the wrapped optimizer, with the estimates beside it."""
        return {**self.wrapped.state_dict(), "natural_gradient": self.layers.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Also of the wrapped optimizer alone: the estimates then begin anew."""
        rest = dict(state_dict)
        estimates = rest.pop("natural_gradient", None)
        self.wrapped.load_state_dict(rest)
        if estimates is not None:
            self.layers.load_state_dict(estimates)

    def close(self) -> None:
        """The model's gradients are plain again."""
        self.layers.close()
