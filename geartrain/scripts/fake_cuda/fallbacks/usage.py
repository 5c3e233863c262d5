"""Tracks which GPU kernels were replaced in this process, for the note at the end of a run."""

_used_fallbacks: set[str] = set()


def report_fallback(name: str) -> None:
    """Record that PyTorch operators ran in place of the kernel or library `name`."""
    _used_fallbacks.add(name)


def describe_used_fallbacks() -> str:
    """Return a sentence that lists the replaced kernels, or "" if there were none."""
    names = ", ".join(sorted(_used_fallbacks, key=str.lower))
    return f"PyTorch fallbacks replaced these fused kernels, so rounding may differ: {names}." if names else ""
