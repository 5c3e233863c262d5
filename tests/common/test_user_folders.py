import sys

import pytest

from geartrain.common.user_folders import cache_folder, state_folder


@pytest.mark.parametrize("platform", ["linux", "darwin"])
@pytest.mark.parametrize(
    ("folder", "variable", "default"),
    [(cache_folder, "XDG_CACHE_HOME", ".cache"), (state_folder, "XDG_STATE_HOME", ".local/state")],
)
def test_stored_files_stay_where_they_are(folder, variable, default, platform, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "platform", platform)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv(variable, str(tmp_path / "elsewhere"))
    assert folder() == tmp_path / "elsewhere" / "geartrain"
    monkeypatch.setenv(variable, "")
    assert folder() == tmp_path / default / "geartrain"
    monkeypatch.delenv(variable)
    assert folder() == tmp_path / default / "geartrain"
    assert not any(tmp_path.iterdir())
