"""Tests of hang detection, probing the main thread from a second thread."""

import os
import subprocess
import sys
import threading
import time
import weakref
from collections import deque

import pytest
import torch

from geartrain.engines.launch.watchdog import procfs
from geartrain.engines.launch.watchdog.liveness import LivenessProbe, _hash_stack

pytestmark = pytest.mark.skipif(not procfs.AVAILABLE, reason="this system tells nothing of threads")
SECONDS = 2.0


def test_descheduled_thread_is_not_idle(monkeypatch):
    """On a busy host, a thread may get no CPU time between two checks."""
    activity = LivenessProbe()
    moment = time.monotonic()
    monkeypatch.setattr(LivenessProbe, "_made_progress", lambda self: False)
    monkeypatch.setattr(procfs, "running_and_queued_seconds", lambda thread: (1.0, 0.0))
    for wants, renewed in ((True, True), (False, False)):
        monkeypatch.setattr(procfs, "is_runnable", lambda thread, wants=wants: wants)
        activity.check()  # the first look knows of none before
        activity.last_active = moment
        activity.check()
        assert (activity.last_active > moment) is renewed


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_process_probes_its_own_main_thread():
    process = os.fork()
    if process == 0:
        os._exit(LivenessProbe()._thread != threading.get_native_id())
    assert os.waitpid(process, 0)[1] == 0


@pytest.mark.parametrize(("sleeps", "works"), [((None, 7, 7, 7), True), ((None, 7, 8, 9), False)])
def test_sleep_is_recognized_if_its_start_was_missed(monkeypatch, sleeps, works):
    """On a busy machine a thread may be on its way into a sleep when it is first looked at."""
    activity = LivenessProbe()
    sleeps = iter(sleeps)
    for name, value in {
        "running_and_queued_seconds": (1.0, 0.0),
        "is_runnable": False,
        "io_bytes": 0,
        "descendant_activity": 0,
    }.items():
        monkeypatch.setattr(procfs, name, lambda *_, value=value: value)
    monkeypatch.setattr(procfs, "current_sleep_id", lambda thread: next(sleeps))
    monkeypatch.setattr(LivenessProbe, "_sample_stack_hashes", lambda self: ([1, 1, 1], False))
    monkeypatch.setattr(LivenessProbe, "_is_using_cpu", lambda self: False)
    activity._external_activity = (0, 0)
    assert [activity._made_progress() for _ in range(4)] == [True, True, works, works]


def measure_idle_time(function):
    """Run `function` and return the main thread's final idle seconds and whether it was spinning."""
    activity = LivenessProbe()
    stop = threading.Event()
    found = deque([(0.0, False)], maxlen=1)

    def watch():
        while not stop.wait(0.1):
            activity.check()
            found.append((time.monotonic() - activity.last_active, activity.spinning))

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        function(time.monotonic() + SECONDS)
    finally:
        at_end = found[-1]
        stop.set()
        thread.join()
    return at_end


def sleeps_again_and_again(until):
    while time.monotonic() < until:
        time.sleep(0.05)


def sleeps_once(until):
    time.sleep(until - time.monotonic())


def spins(until):
    over = threading.Event()
    threading.Timer(SECONDS, over.set).start()
    while not over.is_set():
        pass


def waits_for_a_value(until):
    value = torch.zeros(1)
    threading.Timer(SECONDS, lambda: value.fill_(1)).start()
    while value.item() == 0:
        pass


def waits_for_any_value(until):
    values = torch.zeros(3)
    threading.Timer(SECONDS, lambda: values.fill_(1)).start()
    while not (values > 0).any():
        pass


def waits_for_a_lock(until):
    lock = threading.Lock()
    lock.acquire()
    threading.Timer(SECONDS, lock.release).start()
    lock.acquire()


def multiplies(until):
    matrix = torch.ones(300, 300)
    while time.monotonic() < until:
        matrix @ matrix


def counts(until):
    number = 0
    while time.monotonic() < until:
        number += 1


def counts_words(until):
    words = [str(number % 1000) for number in range(100_000)]
    found = {}
    while time.monotonic() < until:
        for word in words:
            found[word] = found.get(word, 0) + 1


def reads(until):
    while time.monotonic() < until:
        with open(__file__) as file:
            file.read()
        time.sleep(0.05)


def reads_values(until):
    values = torch.arange(1000.0)
    while time.monotonic() < until:
        for value in values:
            value.item()


def waits_for_a_process_that_works(until):
    code = f"import time\nend = time.monotonic() + {SECONDS}\nwhile time.monotonic() < end: pass"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.matrix
@pytest.mark.parametrize(
    "function", [sleeps_again_and_again, spins, waits_for_a_value, waits_for_any_value, waits_for_a_lock]
)
def test_hung_thread_is_reported_idle(function):
    idle, loops = measure_idle_time(function)
    assert idle > SECONDS / 4
    assert loops == (function in (spins, waits_for_a_value, waits_for_any_value))


@pytest.mark.matrix
@pytest.mark.parametrize(
    "function", [sleeps_once, multiplies, counts, counts_words, reads, reads_values, waits_for_a_process_that_works]
)
def test_working_thread_is_reported_active(function):
    idle, _ = measure_idle_time(function)
    assert idle < SECONDS * 0.7


def run_while_sampling(function):
    """Repeat `function` until another thread has sampled its variables more than ten times."""
    stop = threading.Event()
    main = threading.get_ident()
    looks = [0]

    def look():
        while not stop.is_set():
            _hash_stack(sys._current_frames()[main], with_variables=True)
            looks[0] += 1

    thread = threading.Thread(target=look)
    thread.start()
    try:
        before = looks[0]
        while looks[0] <= before + 10:
            assert thread.is_alive()
            function()
    finally:
        stop.set()
        thread.join()


def test_sampling_does_not_keep_locals_alive():
    class Big:
        pass

    def drops():
        for _ in range(300_000):
            big = Big()
            gone = weakref.ref(big)
            big = None
            alive[gone() is not None] += 1

    alive = {True: 0, False: 0}
    run_while_sampling(drops)
    assert alive[True] <= 1 + alive[False] // 1000  # the other thread may hold one for the moment of its look


@pytest.mark.parametrize("text", ["(lambda value, more=added: value + more)(number)", "added + number"])
def test_sampling_does_not_break_eval(text):
    def evaluates(added=1):
        for number in range(20_000):
            assert eval(text) == number + 1

    run_while_sampling(evaluates)


def test_sampling_does_not_break_exec_assignments():
    def executes(value=0):
        found = {}
        exec("for value in range(100_000): same = value\nassert same == value == 99_999\nfound['end'] = value")
        return found["end"]

    run_while_sampling(lambda: [executes() for _ in range(10)])
