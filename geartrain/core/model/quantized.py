"""Finds the entries of a state dict that belong to frozen, quantized weights, which every node has loaded by itself."""

from __future__ import annotations

from torch import Tensor, nn


def quantized_entries(model: nn.Module) -> set[str]:
    """Return the keys of such weights, and of the scales and the like that their layers save beside them.

    Such a layer cannot load what it saves, and its scales may differ in the last bit between two kinds of device.
    """
    state = model.state_dict(keep_vars=True)
    registered = {id(tensor) for tensor in (*model.parameters(), *model.buffers())}
    unregistered = [key for key, value in state.items() if isinstance(value, Tensor) and id(value) not in registered]
    weights = {key for key, value in state.items() if _is_quantized(value)}
    layers = {key.rpartition(".")[0] for key in weights}
    scales = {key for key in unregistered if not layers.isdisjoint(_parents(key))}
    # An integer parameter without scales, such as a counter, is ordinary state.
    scaled_layers = {parent for key in scales for parent in _parents(key)}
    return scales | {key for key in weights if key.rpartition(".")[0] in scaled_layers}


def _is_quantized(value: object) -> bool:
    if not isinstance(value, nn.Parameter) or value.requires_grad:
        return False
    # bitsandbytes can also pack its four bits into a floating-point tensor.
    return not (value.is_floating_point() or value.is_complex()) or hasattr(value, "quant_state")


def _parents(key: str) -> list[str]:
    parts = key.split(".")
    return [".".join(parts[:length]) for length in range(len(parts))]
