"""The `--resume [DIR]` option, which means the same in all commands.

`--resume DIR` continues an existing run. `--out DIR --resume` does too, but starts one if the folder is unused, so that
a job that may be requeued can always pass it.
"""

from __future__ import annotations

from pathlib import Path

from geartrain.common.errors import ConfigurationError


def fill_default_resume_folder(args: list[str]) -> list[str]:
    """Give `--resume` the value of `--out` if it has none. Typer does not support options with optional values."""
    pairs = list(zip(args, [*args[1:], "--"], strict=False))
    bare = {index for index, (arg, following) in enumerate(pairs) if arg == "--resume" and following.startswith("--")}
    folders = [
        following if arg == "--out" else arg.removeprefix("--out=")
        for arg, following in pairs
        if arg.startswith("--out=") or (arg == "--out" and not following.startswith("--"))
    ]
    if bare and not folders:
        raise ConfigurationError("--resume needs a folder; give --resume DIR, or --out DIR --resume")
    return [f"--resume={folders[-1]}" if index in bare else arg for index, arg in enumerate(args)]


def resolve_run_folder(out: Path | None, resume: Path | None) -> Path | None:
    """Return the folder that `--out` or `--resume` names. Raises `ConfigurationError` if they differ."""
    if out and resume and out.resolve() != resume.resolve():
        raise ConfigurationError(
            f"--out {out} and --resume {resume} are two folders; give --resume {resume} alone to continue there"
        )
    return resume or out
