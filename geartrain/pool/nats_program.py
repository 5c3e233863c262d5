"""Finds the program `nats-server`, and downloads it if this machine has none."""

from __future__ import annotations

import logging
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from geartrain.common.errors import ConfigurationError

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
_APT_SECONDS = 120

_INSTALL_ADVICE = """\
  only this machine needs it; install it with one of
      sudo apt install nats-server
      brew install nats-server
      conda install -c conda-forge nats-server"""


class _DownloadError(Exception):
    """Raised if a source cannot be reached, or has nothing for this machine."""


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
    """Return the path of `nats-server`. If there is none, download the official release, or else the system's package.

    Neither needs root.

    Raises:
        ConfigurationError: If both downloads fail, or the release has another checksum than the pinned one.
    """
    try:
        return find_nats_server()
    except ConfigurationError as error:
        problems = [str(error).partition("\n")[0]]
    folder = _download_folder()
    logger.warning("Downloading nats-server to %s. This happens only once.", folder)
    folder.mkdir(parents=True, exist_ok=True)
    for download in (_download_release, _download_debian_package):
        with tempfile.TemporaryDirectory(dir=folder) as temporary:
            try:
                program = download(Path(temporary))
            except _DownloadError as error:
                problems.append(str(error))
                continue
            program.chmod(0o755)
            program.replace(folder / "nats-server")
            return find_nats_server()
    raise ConfigurationError("{}\n{}", "\n  ".join(problems), _INSTALL_ADVICE)


def _download_folder() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "geartrain", f"nats-{_VERSION}")


def _download_release(folder: Path) -> Path:
    import pooch

    machine = platform.machine()
    system = f"{sys.platform}-{_ARCHITECTURES.get(machine, machine)}"
    if system not in _SHA256:
        raise _DownloadError(f"geartrain knows no release for {system}")
    name = f"nats-server-v{_VERSION}-{system}"
    url = f"{_RELEASE_URL}/{name}.tar.gz"
    archive_path = folder / "release.tar.gz"
    try:
        pooch.HTTPDownloader(timeout=_SILENCE_SECONDS)(url, str(archive_path), None)
    except OSError as error:  # this includes all errors of `requests`
        raise _DownloadError(f"cannot download {url}: {type(error).__name__}") from error
    if pooch.file_hash(str(archive_path)) != _SHA256[system]:
        raise ConfigurationError(
            "{} has another checksum than the pinned one, and was deleted\n{}", url, _INSTALL_ADVICE
        )
    program = folder / "nats-server"
    with tarfile.open(archive_path) as archive:
        content = archive.extractfile(f"{name}/nats-server")
        assert content is not None, "the archive has the pinned checksum"
        program.write_bytes(content.read())
    return program


def _download_debian_package(folder: Path) -> Path:
    """With its own folder for the package lists, apt needs no root. It checks their signatures as always."""
    (folder / "lists" / "partial").mkdir(parents=True)
    apt = ["apt-get", "-qq", "-o", f"Dir::State::Lists={folder / 'lists'}", "-o", f"Dir::Cache={folder}"]
    apt += ["-o", "Acquire::Retries=0", "-o", f"Acquire::http::Timeout={_SILENCE_SECONDS}"]
    try:
        # One unreachable source fails the update, although the others may have the package.
        subprocess.run([*apt, "update"], capture_output=True, timeout=_APT_SECONDS, check=False)
        command = [*apt, "download", "nats-server"]
        subprocess.run(command, cwd=folder, capture_output=True, timeout=_APT_SECONDS, check=True)
        subprocess.run(["dpkg", "-x", *folder.glob("*.deb"), folder / "root"], capture_output=True, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        raise _DownloadError("cannot download it with apt-get") from error
    return next(folder.glob("root/usr/*bin/nats-server"))
