"""Recognizes the dataset of a node that trains on its own data, also in a later launch."""

from __future__ import annotations

import socket
import zlib
from typing import Any

from geartrain.core.recipe.data import describe_length, describe_samples
from geartrain.core.recipe.probe import probing
from geartrain.core.task.data_source import DataSource

_IDENTIFYING_SAMPLES = 4


def identify_local_data(dataset: Any) -> str:
    """Return a `Member.data_id` for this machine's own dataset. It reveals only the machine's name and a checksum."""
    description = {}
    with probing("dataset"):
        source = DataSource(dataset)
        if not source.is_stream:
            description = describe_length("data", source) | describe_samples("data", source, _IDENTIFYING_SAMPLES)
    return f"{socket.gethostname()} {zlib.crc32(repr(description).encode()):08x}"
