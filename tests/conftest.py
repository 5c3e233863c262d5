"""Global test setup: one thread per process, deterministic numerics and leak checks."""

import gc
import os
import random
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")  # before torch loads; processes that a test starts inherit it

import hypothesis
import pytest
import torch
from hypothesis.internal.conjecture import providers

from geartrain.common.garbage_collection import freeze_objects
from geartrain.common.usercode.loader import import_folders
from geartrain.common.usercode.stack_frames import is_user_file
from geartrain.compare.conformance.preflight import PreflightCheck
from tests.preloading import preload_used_libraries

torch.set_num_threads(1)
torch.use_deterministic_algorithms(True)  # also fills fresh memory with NaN, so that reading it shows

# Shells start background jobs with SIGINT ignored, which subprocesses of tests would inherit.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Same examples in every run: a failure on one machine is a failure on all.
hypothesis.settings.register_profile("gate", derandomize=True, deadline=None, print_blob=True)
hypothesis.settings.load_profile("gate")
# Hypothesis also draws constants from the modules that are loaded, and so from whichever tests a worker ran before.
pytest.MonkeyPatch().setattr(providers, "_get_local_constants", providers.Constants)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if torch.cuda.is_available():
        return
    for item in items:
        if item.get_closest_marker("gpu"):
            item.add_marker(pytest.mark.skip(reason="no CUDA device"))


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Iterator[None]:
    """Exclude objects loaded during collection from garbage collection, which saves much test time."""
    gc.disable()
    try:
        return (yield)
    finally:
        preload_used_libraries(session.items)
        freeze_objects()
        gc.enable()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("emu"):
        from tests.simulator.emulated.support import emulation_skip_reason

        reason = emulation_skip_reason()
        if reason and os.environ.get("GEARTRAIN_TEST_EMU") == "must":
            pytest.fail(reason)
        if reason:
            pytest.skip(reason)


@pytest.fixture(autouse=True)
def left_as_found() -> Iterator[None]:
    """A test that leaves a process group or a changed default behind fails itself, not the next one."""
    before = (torch.get_default_dtype(), torch.is_grad_enabled(), torch.get_num_threads())
    search_path = list(sys.path)
    yield
    for folder in {str(folder) for folder in import_folders()} - set(search_path):  # added by loading a user's file
        sys.path.remove(folder)
    assert not torch.distributed.is_initialized(), "the test left a process group behind"
    assert before == (torch.get_default_dtype(), torch.is_grad_enabled(), torch.get_num_threads())


@pytest.fixture(autouse=True)
def no_constants_of_other_tests() -> Iterator[None]:
    """Nodes that are threads restore each other's random states, such as the constant one of a split test."""
    state = random.getstate()
    yield
    random.setstate(state)


@pytest.fixture(autouse=True)
def no_launch_of_other_tests() -> Iterator[None]:
    """Joining a launch sets torchrun's variables, which the processes of later tests would take for their own."""
    yield
    for name in list(os.environ):
        if name.endswith(("RANK", "WORLD_SIZE")) or name.startswith("MASTER_"):
            del os.environ[name]


@pytest.fixture(autouse=True)
def no_preflight_check(request: pytest.FixtureRequest) -> Iterator[None]:
    """Leave out the preflight check of `gt.train`, which takes longer than most tests. Other processes keep it."""
    with pytest.MonkeyPatch.context() as patches:
        if not request.node.get_closest_marker("preflight"):
            patches.setattr(PreflightCheck, "findings", lambda self: [])
        yield


@pytest.fixture(autouse=True)
def no_settings_of_other_tests(request: pytest.FixtureRequest) -> Iterator[None]:
    """A launch pickles the variables of all the user's modules. For hundreds of test modules, that takes seconds."""
    tests = Path(__file__).parent
    folders = (f"{tests}{os.sep}", f"{tests.parent / 'benchmarks'}{os.sep}")
    own_file = str(request.path)

    def belongs_to_test(file: str) -> bool:
        if file.startswith(folders):
            return file == own_file
        return is_user_file(file)

    with pytest.MonkeyPatch.context() as patches:
        patches.setattr("geartrain.runtime.launch.module_settings.is_user_file", belongs_to_test)
        yield


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty current directory."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def object_store(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of an empty bucket on an S3 server on loopback. The environment has its address and credentials."""
    from tests.object_store import serve_bucket

    with serve_bucket(tmp_path_factory.mktemp("object-store"), monkeypatch) as url:
        yield url


@pytest.fixture
def job_server(tmp_path_factory: pytest.TempPathFactory):
    """A running `JobServer` on loopback, with an empty job."""
    from tests.job_server import start_server

    with start_server(tmp_path_factory.mktemp("job-server")) as server:
        yield server
