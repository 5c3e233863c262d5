"""Whether the buffers of an exchange fit beside a user's loop, whose own passes we cannot repeat if memory runs out."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch
from torch import Tensor


def check_room_for_buffers(parameters: Sequence[Tensor]) -> None:
    """Call after steps without buffers. Raises `OutOfMemoryError` if their peak leaves no room for the gradients.

    A plain loop frees its gradients before the forward pass, while the buckets stay. An audit takes the whole batch.
    """
    needed = Counter[torch.device]()
    for parameter in parameters:
        if parameter.is_cuda:
            needed[parameter.device] += parameter.nbytes
    for device, nbytes in needed.items():
        capacity = torch.cuda.mem_get_info(device)[0] + torch.cuda.memory_reserved(device)
        if torch.cuda.max_memory_allocated(device) + nbytes > capacity:
            raise torch.OutOfMemoryError(f"the loop leaves no room for a copy of its gradients on {device}")
