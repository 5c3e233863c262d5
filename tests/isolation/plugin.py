"""A pytest plugin that gives the quick tier a fresh machine: no datasets, system packages, caches or network.

So a test that passes on a developer's machine passes on a new one too.
"""

import os
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from tests.isolation.sitecustomize import refuse_machine
from tests.python_path import python_path

STANDARD_PROGRAMS = """
    awk basename bash cat chmod cp cut date dirname echo env false find grep head id ln ls mkdir mktemp mv printf
    readlink rm rmdir sed seq sh sleep sort tail tee test touch tr true uname wc xargs
""".split()  # noqa: SIM905
"""The only programs on PATH, beside those of the Python environment. Every Linux and macOS has them."""

_CACHE_PREFIXES = ("HF_", "TORCH_HOME", "XDG_")
"""Variables that could point to a cache outside the home folder."""


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    pool = tempfile.mkdtemp(prefix="geartrain-pool-")  # never the user's own
    config.add_cleanup(lambda: shutil.rmtree(pool, ignore_errors=True))
    os.environ["GEARTRAIN_POOL"] = pool
    os.environ["GEARTRAIN_DISCOVERY"] = "0"  # tests switch mDNS on only in their own network namespaces
    if config.getoption("tier") != "quick":
        # Keep model traces out of the user's cache. File names encode their inputs, so none can be stale.
        os.environ["XDG_CACHE_HOME"] = str(Path(tempfile.gettempdir()) / f"geartrain-tests-{os.getuid()}")
        if not hasattr(config, "workerinput"):
            inherited = os.environ.get("PYTHONPATH")
            os.environ["PYTHONPATH"] = python_path(inherited) if inherited else python_path()
        return
    sys.addaudithook(refuse_machine)
    if hasattr(config, "workerinput"):  # a worker of xdist inherits the environment
        return
    home = Path(tempfile.mkdtemp(prefix="geartrain-home-"))
    config.add_cleanup(lambda: shutil.rmtree(home, ignore_errors=True))
    programs = _link_standard_programs(home / "bin")
    for name in list(os.environ):
        if name.startswith(_CACHE_PREFIXES):
            del os.environ[name]
    os.environ["HOME"] = str(home)
    os.environ["XDG_CACHE_HOME"] = str(home / ".cache")
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = str(home / ".cache" / "inductor")
    os.environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), str(programs)])
    os.environ["PYTHONPATH"] = str(Path(__file__).parent)
    # A proxy on loopback would pass for a local server.
    os.environ["NO_PROXY"] = "*"
    os.environ["no_proxy"] = "*"


def _link_standard_programs(folder: Path) -> Path:
    folder.mkdir()
    for name in STANDARD_PROGRAMS:
        program = shutil.which(name)
        if program is not None:
            (folder / name).symlink_to(program)
    return folder
