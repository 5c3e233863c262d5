"""`MuonWithAdamW`, one optimizer for a whole model. `torch.optim.Muon` accepts only matrices."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import nn
from torch.optim import AdamW, Muon, Optimizer


def hidden_matrices(model: nn.Module) -> set[nn.Parameter]:
    """Return the 2-D parameters of `model`, except those of embeddings and of the last module that has any."""
    matrices: set[nn.Parameter] = set()
    embeddings: set[nn.Parameter] = set()
    output_layer: list[nn.Parameter] = []
    for module in model.modules():
        own = [parameter for parameter in module.parameters(recurse=False) if parameter.dim() == 2]
        matrices.update(own)
        if isinstance(module, nn.Embedding | nn.EmbeddingBag):
            embeddings.update(own)
        elif own:
            output_layer = own
    return matrices - embeddings - set(output_layer)


class MuonWithAdamW(Optimizer):
    """Updates a model's hidden matrices with `torch.optim.Muon`, and its other parameters with `torch.optim.AdamW`.

    AdamW gets the embeddings, the output layer, and all tensors that are not 2-D, such as biases and convolution
    kernels. The output layer is taken to be the last module that has a matrix. Muon's updates are scaled to the size of
    AdamW's (Liu et al., arXiv 2502.16982), so that both use the same learning rate and weight decay.

    Args:
        model: The model to train.
        groups: Parameter groups, as for any optimizer. Default: one with all parameters. Each is split in two, unless
            it has the key "use_muon", which then decides for all its parameters.
        lr, weight_decay: Of both optimizers.
        betas, eps: Of AdamW.
        momentum: Of Muon.

    Example:
        >>> model = nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 4), nn.Linear(4, 9))
        >>> [(group["use_muon"], len(group["params"])) for group in MuonWithAdamW(model, lr=0.003).param_groups]
        [(True, 1), (False, 4)]
    """

    def __init__(
        self,
        model: nn.Module,
        groups: Iterable[dict[str, Any]] | None = None,
        *,
        lr: float = 1e-3,
        weight_decay: float = 0.01,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        momentum: float = 0.95,
    ) -> None:
        if not isinstance(model, nn.Module):
            raise TypeError(f"MuonWithAdamW got a {type(model).__name__}; give it the model, not its parameters")
        if groups is None:
            groups = [{"params": model.parameters()}]
        hidden = hidden_matrices(model)
        split_groups = []
        for group in groups:
            parameters = list(group["params"])
            for use_muon in (True, False):
                members = [p for p in parameters if group.get("use_muon", p in hidden) == use_muon]
                if members:
                    split_groups.append({**group, "params": members, "use_muon": use_muon})
        defaults = {"lr": lr, "weight_decay": weight_decay, "betas": betas, "eps": eps, "momentum": momentum}
        super().__init__(split_groups, {**defaults, "use_muon": False})

    def step(self, closure: Any = None) -> Any:
        """Update all parameters that have a gradient."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            parameters = [parameter for parameter in group["params"] if parameter.grad is not None]
            if parameters:
                # These hold nothing of their own, so schedulers and checkpoints need to know only this object.
                optimizer = _optimizer_for_group(parameters, group)
                optimizer.state = self.state
                optimizer.step()
        return loss


def _optimizer_for_group(parameters: list[nn.Parameter], group: dict[str, Any]) -> Optimizer:
    common = {"lr": group["lr"], "weight_decay": group["weight_decay"]}
    if group["use_muon"]:
        return Muon(parameters, momentum=group["momentum"], adjust_lr_fn="match_rms_adamw", **common)
    return AdamW(parameters, betas=group["betas"], eps=group["eps"], **common)
