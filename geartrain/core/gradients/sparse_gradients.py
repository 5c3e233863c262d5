"""Finds embedding tables with sparse gradients, which most strategies cannot exchange."""

from __future__ import annotations

from collections.abc import Collection

from torch import nn

from geartrain.common.errors import StrategyError


def modules_with_sparse_gradients(
    model: nn.Module, include_tied: bool = False, include_frozen: bool = False
) -> tuple[str, ...]:
    """Return the names of the trainable embedding modules with `sparse=True`.

    A weight that is tied to a dense layer gets a dense total gradient, so it counts only with `include_tied`.
    """
    sparse_tables = {}
    dense_parameters: set[nn.Parameter] = set()
    for name, module in model.named_modules():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse:
            sparse_tables[name] = module
        else:
            dense_parameters.update(module.parameters(recurse=False))
    names = []
    for name, table in sparse_tables.items():
        is_tied = table.weight in dense_parameters
        if (include_frozen or table.weight.requires_grad) and (include_tied or not is_tied):
            names.append(name)
    return tuple(names)


def reject_sparse_gradients(
    model: nn.Module, strategy: str, *, exempt: Collection[str] = (), include_tied: bool = False
) -> None:
    """Raise `StrategyError` if a module that is not named in `exempt` has a sparse gradient."""
    for name in modules_with_sparse_gradients(model, include_tied):
        if name not in exempt:
            raise StrategyError(
                f"{strategy} cannot reduce the sparse gradient of {name or 'the model'}.\n"
                "  create it with sparse=False, or use plain ddp, ddp:codec=bf16 or table_wise"
            )
