"""Tests of reading the metadata of a distributed checkpoint, against `pickle`."""

import pickle

import pytest
import torch
import torch.distributed.checkpoint as dcp

from geartrain.checkpoint.dcp import DistributedCheckpointWriter
from geartrain.checkpoint.dcp_metadata import check_checkpoint_complete, read_dcp_metadata
from geartrain.common.errors import ConfigurationError


def write_metadata(folder, model):
    writer = DistributedCheckpointWriter(folder, 0, 1, {"model": model})
    writer.publish_shard_metadata()
    writer.write([0])
    writer.merge([0])
    return pickle.loads((folder / ".metadata").read_bytes())


def test_metadata_equals_what_pickle_reads(tmp_path):
    model = {f"rank{rank}": torch.ones([2] * rank, dtype=torch.bfloat16) for rank in range(6)}
    model |= {"empty": torch.ones(0, 70000), "flags": torch.ones(300, dtype=torch.bool), "extra": "text"}
    expected = write_metadata(tmp_path, model)
    found = read_dcp_metadata(tmp_path)
    assert found.state_dict_metadata == expected.state_dict_metadata
    assert found.storage_data == expected.storage_data
    assert found.planner_data == expected.planner_data
    assert isinstance(found.state_dict_metadata["model.extra"], dcp.BytesStorageMetadata)


@pytest.mark.parametrize("size", [[-1], [2**62], [1] * 65])
def test_impossible_shape_is_rejected(size, tmp_path):
    metadata = write_metadata(tmp_path, {"weight": torch.ones(1)})
    metadata.state_dict_metadata["model.weight"].size = torch.Size(size)
    (tmp_path / ".metadata").write_bytes(pickle.dumps(metadata))
    with pytest.raises(ConfigurationError):
        read_dcp_metadata(tmp_path)


@pytest.mark.parametrize(
    ("num_bytes", "chunk_sizes", "is_complete"),
    [(32, [4], True), (32, [3, 1], True), (31, [4], False), (32, [3], False), (32, [4, 1], False)],
)
def test_shards_must_add_up_and_fit_into_the_files(num_bytes, chunk_sizes, is_complete, tmp_path):
    metadata = write_metadata(tmp_path, {"first": torch.ones(4), "second": torch.ones(4)})
    (tmp_path / "__0_0.distcp").write_bytes(bytes(num_bytes))
    chunks = [dcp.ChunkStorageMetadata(torch.Size([0]), torch.Size([size])) for size in chunk_sizes]
    metadata.state_dict_metadata["model.second"].chunks = chunks
    if is_complete:
        check_checkpoint_complete(metadata, tmp_path)
    else:
        with pytest.raises(ValueError):
            check_checkpoint_complete(metadata, tmp_path)


def test_data_must_be_in_a_regular_file(tmp_path):
    metadata = write_metadata(tmp_path, {"weight": torch.ones(1)})
    moved = (tmp_path / "__0_0.distcp").rename(tmp_path / "moved")
    with pytest.raises(ValueError):
        check_checkpoint_complete(metadata, tmp_path)
    (tmp_path / "__0_0.distcp").symlink_to(moved)
    with pytest.raises(ValueError):
        check_checkpoint_complete(metadata, tmp_path)
