"""Finds the program `nats-server`, and downloads it if this machine has none."""

from __future__ import annotations

import logging
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import wrap_write_errors
from geartrain.common.user_folders import cache_folder

logger = logging.getLogger(__name__)

_VERSION = "2.14.5"
_RELEASE_URL = f"https://github.com/nats-io/nats-server/releases/download/v{_VERSION}"

# From the manifest nats-server.hcl in cashapp/hermit-packages. The Dockerfile in nats-io/nats-docker agrees for Linux.
_SHA256 = {
    "linux-amd64": "5e3b603d47c447bda1f77f9ac16dbf91c90aac4ff3681f8fbbc7201e4ed99355",
    "linux-arm64": "673a98d3faa79dde3f9ebf16d6dfac36a5f694e7ad2015e4954dd7939c85cd4c",
    "darwin-amd64": "f95c98d6b6ed2b63c5681b46b092c9585c99767d547cf495730c329234625e96",
    "darwin-arm64": "ddd907854d9a2de834af133fa396915fe6442fe6d8909ae31390d1ea7a0fea50",
}
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}

_OLDEST_VERSION = (2, 9)  # the oldest that we test
_SYSTEM_FOLDERS = ("/usr/local/sbin", "/usr/sbin")  # Debian installs it there, outside an ordinary user's PATH
_SILENCE_SECONDS = 10

_INSTALL_ADVICE = """\
  only this machine needs it; install it with one of
      sudo apt install nats-server
      brew install nats-server
      conda install -c conda-forge nats-server"""


def find_nats_server() -> str:
    """Return the path of `nats-server`, without downloading. Raises `ConfigurationError` if it is missing or old."""
    folders = [*os.get_exec_path(), os.path.dirname(sys.executable), *_SYSTEM_FOLDERS, str(_download_folder())]
    problem = "the program nats-server is not installed"
    for folder in folders:
        program = shutil.which("nats-server", path=folder)
        if program is None:
            continue
        output = subprocess.run([program, "-v"], capture_output=True, text=True, check=False).stdout
        version = re.search(r"(\d+)\.(\d+)", output)
        if version is None or (int(version[1]), int(version[2])) >= _OLDEST_VERSION:
            return os.path.abspath(program)
        problem = f"{program} has version {version[0]}; expected {_OLDEST_VERSION[0]}.{_OLDEST_VERSION[1]} or later"
    raise ConfigurationError("{}\n{}", problem, _INSTALL_ADVICE)


def install_nats_server() -> str:
    """Return the path of `nats-server`. If there is none, download the official release, which needs no root.

    Raises:
        ConfigurationError: If the download fails, or has another checksum than the pinned one.
    """
    try:
        return find_nats_server()
    except ConfigurationError as error:
        problem = str(error).partition("\n")[0]
    folder = _download_folder()
    with wrap_write_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
    # The program appears at once and whole, even if two commands download it, or one is interrupted.
    with tempfile.TemporaryDirectory(dir=folder) as temporary:
        program = _download_release(temporary, problem)
        program.chmod(0o755)
        program.replace(folder / "nats-server")
    return find_nats_server()


def _download_folder() -> Path:
    return cache_folder() / f"nats-{_VERSION}"


def _download_release(folder: str, problem: str) -> Path:
    """Return the unpacked program. Errors begin with `problem`, the reason for the download."""
    import pooch

    machine = platform.machine()
    system = f"{sys.platform}-{_ARCHITECTURES.get(machine, machine)}"
    name = f"nats-server-v{_VERSION}-{system}"
    url = f"{_RELEASE_URL}/{name}.tar.gz"
    if system not in _SHA256:
        raise ConfigurationError("{}\n  geartrain knows no release for {}\n{}", problem, system, _INSTALL_ADVICE)
    logger.warning("Downloading nats-server to %s. This happens only once.", _download_folder())
    pooch.get_logger().setLevel(logging.WARNING)
    try:
        (program,) = pooch.retrieve(
            url,
            _SHA256[system],
            path=folder,
            processor=pooch.Untar([f"{name}/nats-server"]),
            downloader=pooch.HTTPDownloader(timeout=_SILENCE_SECONDS),
        )
    except OSError as error:  # this includes all errors of `requests`
        raise ConfigurationError(
            "{}\n  cannot download {}: {}\n{}", problem, url, error.strerror or type(error).__name__, _INSTALL_ADVICE
        ) from error
    except ValueError as error:
        raise ConfigurationError(
            "{} has another checksum than the pinned one, and was deleted\n{}", url, _INSTALL_ADVICE
        ) from error
    return Path(program)
