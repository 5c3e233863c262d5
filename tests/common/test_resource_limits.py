"""Tests of the memory, thread and range checks that run before anything is allocated."""

import pytest

from geartrain.common import resource_limits
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.resource_limits import (
    MAX_RANKS,
    available_memory_bytes,
    check_can_start_ranks,
    check_int_range,
    check_memory,
)


def test_free_memory_is_plausible():
    assert 10**7 < available_memory_bytes() < 2**50


def test_memory_error_reports_required_and_free(monkeypatch):
    monkeypatch.setattr(resource_limits, "available_memory_bytes", lambda: 2**30)
    check_memory(2**30, "a model", "take a smaller one")
    with pytest.raises(ConfigurationError, match=r"(?s)1\.5 GiB.* 1 GiB.*take a smaller one"):
        check_memory(1.5 * 2**30, "2 models", "take a smaller one")


@pytest.mark.parametrize(
    ("count", "simulated", "message"), [(3000, False, "18,000 threads"), (9000, True, "9,000 threads")]
)
def test_too_many_ranks_raise(count, simulated, message, monkeypatch):
    monkeypatch.setattr(resource_limits, "_thread_limits", lambda: iter([8000]))
    monkeypatch.setattr(resource_limits, "available_memory_bytes", lambda: None)
    check_can_start_ranks(1000, simulated=simulated)
    with pytest.raises(ConfigurationError, match=f"{message}.* 8,000"):
        check_can_start_ranks(count, simulated=simulated)


def test_free_memory_respects_cgroup_limits(monkeypatch):
    """Simulates a container with a 1 GiB limit and 0.5 GiB in use, partly for reclaimable page cache."""
    file_lines = {
        "/proc/self/cgroup": ["0::/user/job"],
        "/sys/fs/cgroup/user/job/memory.max": ["max"],
        "/sys/fs/cgroup/user/memory.max": [str(2**30)],
        "/sys/fs/cgroup/user/memory.current": [str(2**29)],
        "/sys/fs/cgroup/user/memory.stat": ["anon 5", f"inactive_file {2**28}"],
    }
    monkeypatch.setattr(resource_limits, "_read_lines", lambda path: file_lines.get(str(path), []))
    monkeypatch.setattr(resource_limits, "host_memory", lambda: (2**36, 2**33))
    assert available_memory_bytes() == 2**30 - 2**29 + 2**28
    file_lines["/proc/self/cgroup"] = []
    assert available_memory_bytes() == 2**33


def test_out_of_range_integers_raise():
    check_int_range(Option("steps"), 5)
    for value in (0, -1, 2**31, 10**30):
        with pytest.raises(ConfigurationError, match="2,147,483,647") as caught:
            check_int_range(Option("steps"), value)
        assert caught.value.options == (Option("steps", value),)
    with pytest.raises(ConfigurationError, match="131,072"):
        check_can_start_ranks(MAX_RANKS + 1, simulated=True)
