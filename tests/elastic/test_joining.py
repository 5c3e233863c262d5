"""`train(join=...)` against a real server."""

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.elastic import coordinator

pytestmark = pytest.mark.extended

OPTIONS = {"strategy": "ddp", "workers": 1, "batch": 8, "evaluate": False, "progress": False, "resume": True}


def test_a_server_takes_one_job_after_the_other_and_no_secret_is_saved(job_server, tmp_path, monkeypatch):
    gt.train("digits", steps=2, out=tmp_path / "old", **OPTIONS)
    monkeypatch.setenv("GEARTRAIN_JOIN", job_server.invite.encode())
    monkeypatch.setenv("GEARTRAIN_MAIN", "1")
    gt.train("digits", steps=4, out=tmp_path / "node", **OPTIONS)
    for path in (tmp_path / "node").rglob("*"):
        assert path.is_dir() or job_server.invite.encode().encode() not in path.read_bytes()
    assert gt.train("digits", steps=4, out=tmp_path / "old", **OPTIONS).resumed_from == 2
    assert gt.train("digits", steps=6, out=tmp_path / "node", lr_scale=0.5, **OPTIONS).resumed_from == 4


@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=[pytest.mark.slow, pytest.mark.multi])])
def test_without_its_server_the_main_node_trains_the_same_model_alone(job_server, tmp_path, monkeypatch, workers):
    monkeypatch.setattr(coordinator, "QUIET_SECONDS", 0.0)
    job_server.stop()
    options = {**OPTIONS, "workers": workers, "join": job_server.invite_path, "main": True}
    alone = gt.train("digits", steps=4, out=tmp_path / "main", **options)
    plain = gt.train("digits", steps=4, out=tmp_path / "plain", **OPTIONS)
    torch.testing.assert_close(alone.model.state_dict(), plain.model.state_dict())


def test_a_main_node_needs_an_invite_and_a_valid_variable(job_server, monkeypatch):
    with pytest.raises(ConfigurationError, match="join"):
        gt.train("digits", steps=1, main=True)
    monkeypatch.setenv("GEARTRAIN_MAIN", "yes")
    with pytest.raises(ConfigurationError, match="GEARTRAIN_MAIN"):
        gt.train("digits", steps=1, join=job_server.invite_path)
