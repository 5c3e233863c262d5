"""The folders in which geartrain keeps a user's caches and state."""

from __future__ import annotations

from pathlib import Path

from platformdirs.unix import Unix

# Also on macOS, so that its users find their pools and last runs where every release has stored them.
_FOLDERS = Unix("geartrain")


def cache_folder() -> Path:
    """Return `geartrain` under $XDG_CACHE_HOME or ~/.cache. It may not exist yet."""
    return _FOLDERS.user_cache_path


def state_folder() -> Path:
    """Return `geartrain` under $XDG_STATE_HOME or ~/.local/state. It may not exist yet."""
    return _FOLDERS.user_state_path
