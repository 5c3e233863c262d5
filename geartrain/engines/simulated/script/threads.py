"""Detects blocked OS threads from the scheduler statistics in /proc."""

from __future__ import annotations

from pathlib import Path


def read_sleep_marker(native_id: int, pid: int | str = "self") -> str:
    """Return a marker that stays constant while a thread sleeps, or "" if the thread is runnable.

    One sample is not conclusive, since a busy thread also sleeps while another holds the GIL.
    """
    folder = Path(f"/proc/{pid}/task/{native_id}")
    try:
        state = (folder / "stat").read_text().rpartition(")")[2].split()[0]
        return (folder / "schedstat").read_text() if state == "S" else ""
    except OSError:
        return ""
