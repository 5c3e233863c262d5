"""`geartrain join --service`: a systemd user unit that keeps this machine in its pool from boot on."""

from __future__ import annotations

import asyncio
import hashlib
import os
import subprocess
import sys
from collections.abc import Sequence

from filelock import FileLock, Timeout
from platformdirs.unix import Unix

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.output_files import wrap_write_errors
from geartrain.network.connection import InviteRejectedError, InviteRevokedError, connect
from geartrain.network.direct_links import DIRECT_LINKS_VARIABLE
from geartrain.network.discovery import DISCOVERY_VARIABLE
from geartrain.network.invite import Invite
from geartrain.pool.server import POOL_VARIABLE, pool_folder
from geartrain.pool.wsl import is_wsl

# A unit inherits nothing from the shell. These decide what a script finds and where it listens, and hold no secrets.
_KEPT_VARIABLES = (
    *("PATH", "PYTHONPATH", "LD_LIBRARY_PATH", "VIRTUAL_ENV", "CONDA_PREFIX"),
    *("CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS", "HF_HOME", "XDG_CACHE_HOME"),
    *(DISCOVERY_VARIABLE, DIRECT_LINKS_VARIABLE),
)
_TIMEOUT_SECONDS = 120

_UNIT = """\
# `geartrain join --service` writes this file, and `geartrain join --remove-service` deletes it.
[Unit]
Description=Help with the jobs of a geartrain pool

[Service]
ExecStart=/usr/bin/env {command}
{environment}
Restart=on-failure
RestartSec=10
# The invite is invalid or revoked, which a restart cannot fix.
RestartPreventExitStatus=2
# Let `join` stop its node, which then says goodbye. If a node runs out of memory, `join` reports that.
KillMode=mixed
OOMPolicy=continue
NoNewPrivileges=yes

[Install]
WantedBy=default.target
"""


class JoinService:
    """The unit of this machine's pool folder.

    Attributes:
        name: For `systemctl --user`. A folder other than the default one has a unit of its own.
    """

    def __init__(self) -> None:
        suffix = hashlib.sha256(os.fsencode(pool_folder())).hexdigest()[:8]
        self.name = f"geartrain-join-{suffix}" if os.environ.get(POOL_VARIABLE) else "geartrain-join"
        self.path = Unix("systemd").user_config_path / "user" / f"{self.name}.service"
        self._invite_path = pool_folder() / "service-invite"

    def install(self, invite: Invite, options: Sequence[str]) -> list[str]:
        """Write, enable and start the unit, which replaces an earlier one. Return warnings for the user.

        Args:
            options: Further arguments of its `geartrain join`.

        Raises:
            ConfigurationError: Without systemd, if the invite is revoked, or if `join` is running in a terminal.
            RunError: If `systemctl` fails.
        """
        _require_systemd()
        warnings = asyncio.run(_check_invite(invite))
        if self.path.exists():
            _systemctl("stop", self.name)
        _check_not_joined(invite)
        with wrap_write_errors(self.path):
            self._invite_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.path.parent.mkdir(parents=True, exist_ok=True)
            invite.write(self._invite_path)  # anyone can read a unit's command line
            self.path.write_bytes(os.fsencode(self._unit(options)))
        _systemctl("daemon-reload")
        _systemctl("enable", "--now", self.name)
        if _failure_of("loginctl", "--no-ask-password", "enable-linger") is not None:
            warnings.append(
                "It runs only while you are logged in. To start it at boot, run `sudo loginctl enable-linger $USER`."
            )
        if is_wsl():
            warnings.append("Windows does not start WSL at boot, and stops it when its last terminal is closed.")
        return warnings

    def remove(self) -> bool:
        """Stop and delete the unit, and return whether there was one. Lingering stays on, for other units."""
        if not self.path.exists():
            return False
        _systemctl("disable", "--now", self.name)
        with wrap_write_errors(self.path):
            self.path.unlink()
            self._invite_path.unlink(missing_ok=True)
        _systemctl("daemon-reload")
        return True

    def _unit(self, options: Sequence[str]) -> str:
        command = [sys.executable, "-P", "-m", "geartrain", "join", str(self._invite_path), *options]
        variables = {name: os.environ[name] for name in _KEPT_VARIABLES if name in os.environ}
        variables[POOL_VARIABLE] = str(pool_folder())
        return _UNIT.format(
            command=" ".join(_quote(word).replace("$", "$$") for word in command),
            environment="\n".join(f"Environment={_quote(f'{name}={value}')}" for name, value in variables.items()),
        )


def _quote(word: str) -> str:
    """Return a word as systemd.syntax(7) reads it, without specifiers."""
    escaped = "".join(f"\\x{ord(char):02x}" if char in '\\"' or char < " " else char for char in word)
    return f'"{escaped.replace("%", "%%")}"'


def _require_systemd() -> None:
    problem = _failure_of("systemctl", "--user", "show-environment")
    if problem is None:
        return
    advice = "after su or sudo, log in as this user instead"
    if is_wsl():
        advice = "in WSL, put `systemd=true` under `[boot]` in /etc/wsl.conf, and run `wsl --shutdown`"
    raise ConfigurationError(
        "a service needs systemd, which is not running for this user ({})\n  {}\n"
        "  without systemd, run `geartrain join INVITE` once, and then add this line with `crontab -e`:\n"
        "  {}",
        problem,
        advice,
        f"`@reboot {sys.executable} -m geartrain join`",
    )


async def _check_invite(invite: Invite) -> list[str]:
    try:
        await (await connect(invite, name="new service")).abort()
    except InviteRevokedError:
        raise
    except (InviteRejectedError, ConnectionError) as error:
        return [f"It is not connected yet, and keeps trying: {error}"]
    return []


def _check_not_joined(invite: Invite) -> None:
    """The unit would fail at once, and for good."""
    path = pool_folder() / "machines" / invite.machine_name / "lock"
    try:
        if path.exists():
            with FileLock(path, blocking=False):
                return
    except Timeout:
        raise ConfigurationError("`geartrain join` is already running here; stop it with Ctrl-C first") from None


def _systemctl(*arguments: str) -> None:
    problem = _failure_of("systemctl", "--user", *arguments)
    if problem is not None:
        raise RunError("`systemctl --user {}` failed: {}", " ".join(arguments), problem)


def _failure_of(*command: str) -> str | None:
    """Run a command, and return why it has failed, if it has."""
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS, check=False
        )
    except FileNotFoundError:
        return f"there is no {command[0]}"
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return None if done.returncode == 0 else done.stderr.strip() or f"exit code {done.returncode}"
