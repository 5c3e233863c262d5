"""`geartrain join --service`, in a temporary home and with stand-ins for `systemctl` and `loginctl`."""

import os
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from filelock import FileLock

from geartrain.cli.main import main
from geartrain.network.invite import Invite
from geartrain.pool.service import JoinService

ANALYZE = shutil.which("systemd-analyze")
INVITE = Invite("127.0.0.1:1", "f" * 24, "laptop", "t" * 24)


@pytest.fixture
def home(tmp_path, monkeypatch):
    """Only the stand-ins are on the PATH. They note their calls, and fail if the file "NAME-fails" exists."""
    (tmp_path / "bin").mkdir()
    for name in ("systemctl", "loginctl"):
        script = f'#!/bin/sh\necho {name} "$@" >> {tmp_path}/calls\ntest ! -e {tmp_path}/{name}-fails\n'
        (tmp_path / "bin" / name).write_text(script)
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("GEARTRAIN_POOL", str(tmp_path / 'my "pool" 100% $HOME\\é'))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    return tmp_path


def join(capsys, *arguments, code=0):
    with pytest.raises(SystemExit) as ended:
        main(["join", *arguments])
    output = " ".join("".join(capsys.readouterr()).split())
    assert (ended.value.code or 0) == code, output
    return output


def test_service_is_installed_replaced_and_removed(home, capsys, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "not-for-the-unit")
    service = JoinService()
    assert "not connected yet" in join(capsys, INVITE.encode(), "--service")
    assert service.path.is_relative_to(home / ".config/systemd/user")
    assert not re.search("gt1-|not-for-the-unit", service.path.read_text())
    stored = Path(os.environ["GEARTRAIN_POOL"], "service-invite")
    assert (Invite.load(stored), stored.stat().st_mode & 0o077) == (INVITE, 0)

    (home / "loginctl-fails").touch()
    assert "sudo loginctl enable-linger" in join(capsys, "--service", "--workers", "2")
    assert '"--workers" "2"' in service.path.read_text()
    join(capsys, "--remove-service")
    assert not service.path.exists() and not stored.exists()
    assert "no service" in join(capsys, "--remove-service")
    install = ["daemon-reload", "enable", "enable-linger"]
    calls = [line.split()[2] for line in (home / "calls").read_text().splitlines()]
    assert calls == ["show-environment", *install, "show-environment", "stop", *install, "disable", "daemon-reload"]


@pytest.mark.parametrize("is_installed", [False, True])
def test_without_systemd_nothing_is_written(home, capsys, is_installed):
    (home / "systemctl-fails").touch()
    if not is_installed:
        (home / "bin/systemctl").unlink()
    assert "@reboot" in join(capsys, INVITE.encode(), "--service", code=2)
    assert not (home / ".config").exists()


def test_join_in_a_terminal_must_end_first(home, capsys):
    with FileLock(Path(os.environ["GEARTRAIN_POOL"], "machines/laptop/lock")):
        assert "already running" in join(capsys, INVITE.encode(), "--service", code=2)
    assert not JoinService().path.exists()


@pytest.mark.extended
def test_revoked_invite_is_not_installed(job_server, home, capsys):
    assert "revoked" in join(capsys, replace(job_server.invite, token="old").encode(), "--service", code=2)
    assert not JoinService().path.exists()


@pytest.mark.extended
@pytest.mark.skipif(ANALYZE is None and not os.environ.get("CI"), reason="systemd is not installed")
def test_systemd_accepts_the_unit_and_reads_its_paths(home, capsys):
    join(capsys, INVITE.encode(), "--service")
    command = [ANALYZE, "--user", "--man=no", "verify", JoinService().path]
    environment = {"HOME": str(home), "XDG_RUNTIME_DIR": str(home)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    dump = subprocess.run(command, env=environment | {"SYSTEMD_LOG_LEVEL": "debug"}, capture_output=True, text=True)
    assert f"Environment: GEARTRAIN_POOL={os.environ['GEARTRAIN_POOL']}\n" in dump.stdout
