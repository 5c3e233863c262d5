"""The reader of shards, against PyTorch's writer."""

import io

import pytest
import torch

from geartrain.checkpoint.dcp_storage import _parse_saved_tensor
from geartrain.checkpoint.final_model import read_final_weights, write_unsharded_weights


def test_every_layout_and_type_is_read_without_unpickling(tmp_path, monkeypatch):
    values = torch.arange(120.0).view(2, 3, 4, 5)
    weights = {str(dtype): values.to(dtype) for dtype in (torch.bfloat16, torch.bool, torch.uint16, torch.complex64)}
    weights |= {
        "scalar": torch.tensor(3),
        "empty": torch.zeros(0, 2),
        "part": values[1, :, 2],
        "long": torch.ones(70000),
    }
    weights |= {"transposed": values.transpose(0, 2), "channels": values.to(memory_format=torch.channels_last)}
    write_unsharded_weights(weights, tmp_path / "weights")
    monkeypatch.delattr(torch, "load")
    torch.testing.assert_close(read_final_weights(tmp_path / "weights"), weights, rtol=0, atol=0)


def test_another_object_is_refused():
    saved = io.BytesIO()
    torch.save(torch.nn.Identity(), saved)
    with pytest.raises(ValueError, match="not a plain tensor"):
        _parse_saved_tensor(saved, torch.float32)
