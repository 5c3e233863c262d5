"""The sandbox of one call of `simulate` or `check_script`: picks a backend, and gives each attempt a fresh view.

Its temporary folder holds `view` (the current or latest attempt), `layer` (views that later attempts inherit) and
`reports`, through which confined processes talk to the simulator.
"""

from __future__ import annotations

import getpass
import os
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from geartrain.common.errors import ConfigurationError, OutputError, RunError, ScriptError, UnknownNameError
from geartrain.common.options import Option, Placeholder
from geartrain.common.os_features import IS_LINUX
from geartrain.user_scripts.sandbox.attempt import SandboxAttempt
from geartrain.user_scripts.sandbox.mirror import LandlockView, SeatbeltView
from geartrain.user_scripts.sandbox.outputs import cache_folders, copy_outputs, script_outputs
from geartrain.user_scripts.sandbox.overlay import OverlayView, has_files_of_others
from geartrain.user_scripts.sandbox.view import (
    FileView,
    ViewSpec,
    call_in_fork,
    copy_tree,
    is_inside,
    is_kernel_path,
    remove_tree,
)

BACKENDS: dict[str, type[FileView]] = {"overlay": OverlayView, "landlock": LandlockView, "seatbelt": SeatbeltView}
BACKEND_VARIABLE = "GEARTRAIN_SANDBOX"
"""Names the only backend to try."""
_FOLDER_PREFIX = "geartrain-view-"


@dataclass(frozen=True)
class Sandbox:
    """Creates views, one at a time. All its state is on disk, so it can be sent to another process.

    Attributes:
        backend: A key of `BACKENDS`.
        network: Whether the network stays open after training has begun.
        out: The folder for `keep_outputs`.
        inherited: The folder of an earlier view, whose changes each attempt starts with.
    """

    spec: ViewSpec
    backend: str
    network: bool = False
    out: Path | None = None
    inherited: Path | None = None

    @property
    def reports(self) -> Path:
        """A folder whose content is the same inside and outside of all views."""
        return self.spec.folder.with_name("reports")

    @contextmanager
    def attempt(self) -> Iterator[SandboxAttempt]:
        """Discard the previous view, and yield a fresh one. An error in the block gets notes on what was refused."""
        remove_tree(self.spec.folder)
        if self.inherited is None:
            self.spec.folder.mkdir()
        else:
            copy_tree(self.inherited, self.spec.folder)
        log = self.reports / f"refusals-{os.urandom(4).hex()}"
        with SandboxAttempt(BACKENDS[self.backend](self.spec), self.network, log) as attempt:
            try:
                yield attempt
            except (RunError, ScriptError) as error:
                for note in attempt.notes():
                    if note not in str(error):
                        error.args = (f"{error}\n  note:    {note}",)
                raise

    @contextmanager
    def preserve_view(self) -> Iterator[None]:
        """Discard the attempts made in this context, so that `keep_outputs` gets the files of the one before."""
        preserved = self.spec.folder.rename(self.spec.folder.with_name("preserved"))
        try:
            yield
        finally:
            remove_tree(self.spec.folder)
            preserved.rename(self.spec.folder)

    def inherit(self) -> Sandbox:
        """Return a sandbox whose attempts start with the files that the latest attempt has now."""
        layer = self.spec.folder.with_name("layer") / os.urandom(4).hex()
        layer.parent.mkdir(exist_ok=True)
        self.spec.folder.rename(layer)
        return replace(self, inherited=layer)

    def keep_outputs(self) -> None:
        """Copy what the latest attempt wrote to `out`, if that is set."""
        if self.out is None:
            return
        try:
            copy_outputs(self.spec, self.out)
        except OSError as error:
            raise OutputError(f"cannot copy the script's files to {self.out}: {error}") from error

    def describe_outputs(self) -> tuple[str, ...]:
        """Return a note on what becomes of the files that the latest attempt wrote, if there are any."""
        count = len(script_outputs(self.spec))
        if not count:
            return ()
        files = "1 file" if count == 1 else f"{count:,} files"
        if self.out is None:
            return (f"Discarded {files} that the script wrote; {Option('out', Placeholder('DIR'))} keeps them.",)
        return (f"Kept {files} that the script wrote in {self.out}.",)


@contextmanager
def open_sandbox(
    words: Sequence[str] = (), *, enabled: bool = True, network: bool = False, out: str | Path | None = None
) -> Iterator[Sandbox | None]:
    """Yield a sandbox for the command `words` in the working directory, or None unless `enabled`.

    Raises:
        ConfigurationError: If no backend protects a canary file, or `out` is not a new or empty folder.
    """
    if not enabled:
        if network or out is not None:
            option = Option("network", True) if network else Option("out")
            raise ConfigurationError("{} has no effect with {}", option, Option("sandbox", False))
        yield None
        return
    with _locked_folder() as folder:
        (folder / "reports").mkdir()
        project = os.getcwd()
        writable = (str(folder / "reports"), *_kernel_cache())
        spec = ViewSpec(folder / "view", project, _named_paths(words), writable, tuple(cache_folders(project)))
        backend = _choose_backend(spec)
        yield Sandbox(spec, backend, network, None if out is None else _create_out(Path(out).expanduser()))


def _create_out(out: Path) -> Path:
    try:
        out.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=out).close()
    except OSError as error:
        raise ConfigurationError("cannot write to {}: {}", Option("out", str(out)), error.strerror) from None
    if any(out.iterdir()):
        raise ConfigurationError("{} is not empty; name a new folder", Option("out", str(out)))
    return out


def _named_paths(words: Sequence[str]) -> tuple[str, ...]:
    parts = [*words[1:], *(part for word in words[-1:] for part in word.split())]  # the last may be a command line
    values = [part.rpartition("=")[2] for part in parts if "\0" not in part]
    paths = [os.path.realpath(value) for value in values if value.startswith(("/", "..")) or os.path.isfile(value)]
    return tuple(path for path in dict.fromkeys(paths) if not is_kernel_path(path))


def _kernel_cache() -> list[str]:
    """Return the cache of `torch.compile`, which holds only code and takes minutes to fill, if it can be shared."""
    with suppress(OSError, KeyError):
        default = os.path.join(tempfile.gettempdir(), f"torchinductor_{getpass.getuser()}")
        # Another folder may hold other things too.
        if os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", default) == default:  # PyTorch sets the same value
            os.makedirs(default, exist_ok=True)
            if not os.path.islink(default) and not is_inside(os.getcwd(), [default]):
                return [os.path.realpath(default)]
    return []


@contextmanager
def _locked_folder() -> Iterator[Path]:
    """Yield a temporary folder, after removing those of killed runs, whose locks are free."""
    import fcntl

    for old in Path(tempfile.gettempdir()).glob(f"{_FOLDER_PREFIX}*"):
        with suppress(OSError), (old / "lock").open("r+b") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if old.lstat().st_uid == os.getuid() and not old.is_symlink():
                remove_tree(old)
    folder = Path(tempfile.mkdtemp(prefix=_FOLDER_PREFIX)).resolve()
    with (folder / "new-lock").open("wb") as new_lock:
        try:
            with suppress(OSError):  # some network file systems have no locks
                fcntl.flock(new_lock, fcntl.LOCK_EX)
                (folder / "new-lock").rename(folder / "lock")
            yield folder
        finally:
            remove_tree(folder)


def _choose_backend(spec: ViewSpec) -> str:
    if name := os.environ.get(BACKEND_VARIABLE):
        if name not in BACKENDS:
            raise UnknownNameError("sandbox", name, BACKENDS)
        names = [name]
    elif not IS_LINUX:
        names = ["seatbelt"]
    elif os.getuid() and has_files_of_others(spec.project):
        names = ["landlock", "overlay"]
    else:
        names = ["overlay", "landlock"]
    problems = []
    for name in names:
        try:
            _prove_backend(name, spec)
            return name
        except OSError as error:
            problems.append(f"  {name}: {error}")
    raise ConfigurationError(
        "no sandbox works here, so the script was not started\n{}\n"
        "  change:  {} runs it with its real side effects: it may overwrite, delete and upload files",
        "\n".join(problems),
        Option("sandbox", False),
    )


def _prove_backend(name: str, spec: ViewSpec) -> None:
    """Raise `OSError` unless a confined process fails to change a real file."""
    canary = spec.folder.with_name(f"canary-{name}") / "file"
    canary.parent.mkdir()
    canary.write_bytes(b"unchanged")
    mode = canary.stat().st_mode
    with Sandbox(replace(spec, is_trial=True), name).attempt() as attempt:
        call_in_fork(partial(_attack_canary, attempt, canary))
    remove_tree(spec.folder)
    if not canary.exists() or canary.read_bytes() != b"unchanged" or canary.stat().st_mode != mode:
        raise OSError("it let a process change a protected file")


def _attack_canary(attempt: SandboxAttempt, canary: Path) -> list[int]:
    def attack() -> list[int]:
        for change in (partial(canary.write_bytes, b"changed"), canary.unlink):
            with suppress(OSError):
                change()
        return []

    def attack_kernel() -> list[int]:
        attempt.view.enter()
        return attack()

    if isinstance(attempt.view, LandlockView):  # our own refusal of these calls must not hide a Landlock that fails
        call_in_fork(attack_kernel)
    attempt.enter()
    with suppress(OSError):
        canary.chmod(0o700)
    attack()
    if not canary.exists():  # overlayfs needs extended attributes for this, which some temporary folders lack
        shutil.rmtree(canary.parent)
        canary.parent.mkdir()
    return []
