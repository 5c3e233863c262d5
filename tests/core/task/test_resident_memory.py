"""Releasing the pages of mapped tensors frees memory, and never changes a value."""

import numpy as np
import psutil
import pytest
import torch
from safetensors.torch import load_file, save_file

from geartrain.common.os_features import IS_LINUX
from geartrain.core.task.resident_memory import release_mapped_pages


@pytest.mark.skipif(not IS_LINUX, reason="it does nothing elsewhere")
def test_only_unmodified_pages_of_files_are_released(tmp_path):
    path = tmp_path / "weights.safetensors"
    save_file({"weight": torch.ones(2**18)}, path)
    mapped = load_file(path)["weight"]
    assert mapped.all()
    release_mapped_pages(mapped)
    (mapping,) = [each for each in psutil.Process().memory_maps() if each.path == str(path)]
    assert mapping.rss < mapped.nbytes / 4
    assert mapped.all()

    for tensor in (mapped, torch.from_numpy(np.ones(2**18)), torch.ones(2**18).share_memory_()):
        tensor[2**17] = 2
        release_mapped_pages(tensor)
        assert tensor.sum() == 2**18 + 1
