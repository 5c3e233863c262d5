"""What a machine has is asked before anything is allocated or started."""

import pytest

from geartrain.common import resource_limits
from geartrain.common.errors import ConfigurationError
from geartrain.common.resource_limits import MOST_RANKS, check_memory, check_ranks, check_whole, free_memory


def test_a_machine_tells_its_free_memory():
    assert 10**7 < free_memory() < 2**50


def test_more_memory_than_there_is_is_refused_with_both_numbers(monkeypatch):
    monkeypatch.setattr(resource_limits, "free_memory", lambda: 2**30)
    check_memory(2**30, "a model", "take a smaller one")
    with pytest.raises(ConfigurationError, match=r"need at least 1.5 GiB .* has 1 GiB free.\n  take a smaller one"):
        check_memory(1.5 * 2**30, "2 models", "take a smaller one")


@pytest.mark.parametrize(
    ("count", "simulated", "words"), [(3000, False, "18,000 threads"), (9000, True, "9,000 threads")]
)
def test_ranks_that_cannot_be_started_are_refused(count, simulated, words, monkeypatch):
    monkeypatch.setattr(resource_limits, "_thread_limits", lambda: iter([8000]))
    monkeypatch.setattr(resource_limits, "free_memory", lambda: None)
    check_ranks(1000, simulated=simulated)
    with pytest.raises(ConfigurationError, match=f"{words}, and this machine starts 8,000"):
        check_ranks(count, simulated=simulated)


def test_groups_of_processes_have_limits_of_their_own(monkeypatch):
    """A container: half a GiB is used of one, a quarter of it for copies of files that can go."""
    told = {
        "/proc/meminfo": ["MemTotal: 99999999 kB", "MemAvailable: 8388608 kB"],
        "/proc/self/cgroup": ["0::/user/job"],
        "/sys/fs/cgroup/user/job/memory.max": ["max"],
        "/sys/fs/cgroup/user/memory.max": [str(2**30)],
        "/sys/fs/cgroup/user/memory.current": [str(2**29)],
        "/sys/fs/cgroup/user/memory.stat": ["anon 5", f"inactive_file {2**28}"],
    }
    monkeypatch.setattr(resource_limits, "_lines", lambda path: told.get(str(path), []))
    assert free_memory() == 2**30 - 2**29 + 2**28
    told["/proc/self/cgroup"] = []
    assert free_memory() == 2**33


def test_whole_numbers_have_a_range():
    check_whole("--steps", 5)
    for value in (0, -1, 2**31, 10**30):
        with pytest.raises(ConfigurationError, match=r"--steps -?\d+: give an integer from 1 to 2,147,483,647"):
            check_whole("--steps", value)
    with pytest.raises(ConfigurationError, match="131,072"):
        check_ranks(MOST_RANKS + 1, simulated=True)
