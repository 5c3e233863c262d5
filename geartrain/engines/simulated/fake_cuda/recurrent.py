"""Steps of recurrent layers, which CUDA has as one kernel each and the CPU has not. CPU tensors, as in `own_kernels`.

LSTM    i, f, o = sigmoid(gates), g = tanh(gates)      c' = f c + i g      h' = o tanh(c')
GRU     r, z = sigmoid(gates)      n = tanh(x_n + r h_n)      h' = n + z (h - n)
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor


def _with_bias(gates: Tensor, bias: Tensor | None) -> Tensor:
    return gates if bias is None else gates + bias


def lstm_cell(
    from_input: Tensor, from_state: Tensor, cell: Tensor, input_bias: Tensor | None, state_bias: Tensor | None
) -> tuple[Tensor, Tensor, Tensor]:
    """New state, new cell, and the gates for backward."""
    gates = _with_bias(from_state, state_bias) + _with_bias(from_input, input_bias)
    i, f, g, o = gates.chunk(4, 1)
    i, f, g, o = i.sigmoid(), f.sigmoid(), g.tanh(), o.sigmoid()
    new = f * cell + i * g
    return o * new.tanh(), new, torch.cat([i, f, g, o], 1)


def lstm_cell_backward(
    grad_state: Tensor | None, grad_cell: Tensor | None, cell: Tensor, new: Tensor, gates: Tensor, has_bias: bool
) -> tuple[Any, ...]:
    """Gradients of the gates, the cell and the biases."""
    i, f, g, o = gates.chunk(4, 1)
    shown = new.tanh()
    by_state = torch.zeros_like(new) if grad_state is None else grad_state
    by_cell = by_state * o * (1 - shown**2) + (0 if grad_cell is None else grad_cell)
    inner = torch.cat(
        [
            by_cell * g * i * (1 - i),
            by_cell * cell * f * (1 - f),
            by_cell * i * (1 - g**2),
            by_state * shown * o * (1 - o),
        ],
        1,
    )
    return inner, by_cell * f, inner.sum(0) if has_bias else None


def gru_cell(
    from_input: Tensor, from_state: Tensor, state: Tensor, input_bias: Tensor | None, state_bias: Tensor | None
) -> tuple[Tensor, Tensor]:
    """The new state, and what backward needs."""
    x_r, x_z, x_n = _with_bias(from_input, input_bias).chunk(3, 1)
    h_r, h_z, h_n = _with_bias(from_state, state_bias).chunk(3, 1)
    r, z = (x_r + h_r).sigmoid(), (x_z + h_z).sigmoid()
    n = (x_n + r * h_n).tanh()
    return n + z * (state - n), torch.cat([r, z, n, state, h_n], 1)


def gru_cell_backward(grad: Tensor, kept: Tensor, has_bias: bool) -> tuple[Any, ...]:
    """Gradients of both parts of the gates, the state and both biases."""
    r, z, n, state, h_n = kept.chunk(5, 1)
    by_n = grad * (1 - z) * (1 - n**2)
    by_r, by_z = by_n * h_n * r * (1 - r), grad * (state - n) * z * (1 - z)
    inputs, states = torch.cat([by_r, by_z, by_n], 1), torch.cat([by_r, by_z, by_n * r], 1)
    biases = (inputs.sum(0), states.sum(0)) if has_bias else (None, None)
    return inputs, states, grad * z, *biases


KERNELS = {
    "aten::_thnn_fused_lstm_cell": lstm_cell,
    "aten::_thnn_fused_lstm_cell_backward_impl": lstm_cell_backward,
    "aten::_thnn_fused_gru_cell": gru_cell,
    "aten::_thnn_fused_gru_cell_backward": gru_cell_backward,
}
"""By name."""
