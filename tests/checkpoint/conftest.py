"""Folders for checkpoints."""

import os
import uuid

import pytest

from geartrain.common.storage import parse_location, remove_tree


@pytest.fixture(autouse=True)
def synced_files(monkeypatch):
    """The size of each file at its `fsync`, by inode. Nothing waits for the disk."""
    sizes = {}

    def record(descriptor):
        status = os.fstat(descriptor)
        sizes[status.st_ino] = status.st_size

    monkeypatch.setattr(os, "fsync", record)
    return sizes


@pytest.fixture
def url():
    """A folder that behaves like one on an object store."""
    path = parse_location(f"memory://{uuid.uuid4().hex}/run")
    yield path
    remove_tree(path.parent)


@pytest.fixture(params=["tmp_path", "url"])
def folder(request):
    return request.getfixturevalue(request.param)
