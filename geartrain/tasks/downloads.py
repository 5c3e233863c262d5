"""Downloads of the built-in tasks' data."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from filelock import FileLock

from geartrain.common.errors import TaskError
from geartrain.common.user_folders import cache_folder

_TIMEOUT_SECONDS = 20


def download(url: str, checksum: str, *, debian_package: str | None = None) -> Path:
    """Return the cached copy of a file, and download it first if it is missing or damaged.

    Args:
        url: The address of the file.
        checksum: Its SHA-256 in hexadecimal, or another hash with a prefix, like "md5:".
        debian_package: The package that has the same data, which the error recommends.

    Raises:
        TaskError: If the download fails, or has another checksum.
    """
    import pooch

    folder = cache_folder() / "data"
    name = url.rpartition("/")[2]
    downloader = pooch.HTTPDownloader(timeout=_TIMEOUT_SECONDS)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with FileLock(folder / f"{name}.lock"):  # the ranks of a machine share one download
            pooch.retrieve(url, checksum, fname=name, path=folder, downloader=downloader)
    except (OSError, ValueError) as error:
        if isinstance(error, OSError):  # this includes all errors of `requests`
            reason = error.strerror or type(error).__name__
        else:
            reason = f"its checksum is not {checksum}"
        advice = f"copy that file to {folder}"
        if debian_package is not None:
            advice += f", or run: apt install {debian_package}"
        raise TaskError(f"cannot download {url}: {reason}\n  {advice}") from error
    return folder / name


@contextmanager
def no_progress_bars() -> Iterator[None]:
    """Hide Hugging Face's loading progress bars, which every rank would draw over the training progress bar."""
    from transformers.utils import logging

    enabled = logging.is_progress_bar_enabled()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        if enabled:
            logging.enable_progress_bar()
