"""The checksum by which weights, replicas and samples are compared."""

import hashlib

import torch
from torch import Tensor

_ROW_WORDS = 1021  # a prime, so that the rows do not line up with those of a weight matrix


def tensor_checksum(tensor: Tensor) -> str:
    """Return a checksum of a dense tensor's bits. It is computed on the tensor's device, at the speed of its memory.

    The bits are laid out as a matrix of 32-bit words. The sums of its rows and columns change with any value or its
    position. This detects accidents, not forgeries.
    """
    flat = tensor.detach().resolve_conj().resolve_neg().reshape(-1)
    if flat.stride(0) != 1:  # `contiguous` would leave the stride of a single element
        flat = flat.clone(memory_format=torch.contiguous_format)
    data = flat.view(torch.uint8)
    if data.storage_offset() % 4:
        data = data.clone()
    matrix_bytes = len(data) - len(data) % (4 * _ROW_WORDS)
    parts = [data[matrix_bytes:]]
    if matrix_bytes:
        words = data[:matrix_bytes].view(torch.int32).view(-1, _ROW_WORDS)
        parts += [words.sum(dim, dtype=torch.int32).view(torch.uint8) for dim in (0, 1)]
    digest = hashlib.sha256(f"{tensor.dtype}{tuple(tensor.shape)}".encode())
    digest.update(torch.cat(parts).cpu().numpy().data)
    return digest.hexdigest()
