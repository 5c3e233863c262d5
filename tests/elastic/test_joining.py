"""`train(join=...)` against a real server."""

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, NodeRefusedError

pytestmark = pytest.mark.extended


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_a_job_refuses_other_checkpoints_untouched_and_saves_no_secret(job_server, tmp_path, monkeypatch):
    options = {"strategy": "ddp", "workers": 1, "batch": 8, "evaluate": False, "progress": False, "resume": True}
    gt.train("digits", steps=2, out=tmp_path / "old", **options)
    old_files = read_files(tmp_path / "old")

    monkeypatch.setenv("GEARTRAIN_JOIN", job_server.invite.encode())
    gt.train("digits", steps=4, out=tmp_path / "node", **options)
    for content in read_files(tmp_path / "node").values():
        assert job_server.invite.encode().encode() not in content

    with pytest.raises(NodeRefusedError, match="lineage"):
        gt.train("digits", steps=4, out=tmp_path / "old", **options)
    with pytest.raises(ConfigurationError, match="overwrite"):
        gt.train("digits", steps=4, out=tmp_path / "old", workers=1, overwrite=True)
    assert read_files(tmp_path / "old") == old_files
    with pytest.raises(NodeRefusedError, match="ended"):
        gt.train("digits", steps=4, out=tmp_path / "late", **options)
    assert gt.train("digits", steps=6, out=tmp_path / "node", **options).resumed_from == 4
