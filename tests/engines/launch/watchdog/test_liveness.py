"""Which main threads are at work, and which have hung: judged from a second thread while the main one does it."""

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
from geartrain.engines.launch.watchdog.liveness import Activity, _state

pytestmark = pytest.mark.skipif(not procfs.KNOWN, reason="this system tells nothing of threads")
SECONDS = 2.0


def test_a_thread_that_others_keep_from_the_processor_is_not_idle(monkeypatch):
    """On a busy machine it may have no turn between two looks; what it did not do then says nothing."""
    activity, moment = Activity(), time.monotonic()
    monkeypatch.setattr(Activity, "_does_something", lambda self: False)
    monkeypatch.setattr(procfs, "turns", lambda thread: (1.0, 0.0))
    for wants, renewed in ((True, True), (False, False)):
        monkeypatch.setattr(procfs, "wants_processor", lambda thread, wants=wants: wants)
        activity.look()  # the first look knows of none before
        activity.since = moment
        activity.look()
        assert (activity.since > moment) is renewed


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_looks_at_its_own_main_thread():
    process = os.fork()
    if process == 0:
        os._exit(Activity()._thread != threading.get_native_id())
    assert os.waitpid(process, 0)[1] == 0


@pytest.mark.parametrize(("sleeps", "works"), [((None, 7, 7, 7), True), ((None, 7, 8, 9), False)])
def test_a_sleep_is_known_whose_begin_was_missed(monkeypatch, sleeps, works):
    """On a busy machine a thread may be on its way into a sleep when it is first looked at."""
    activity, sleeps = Activity(), iter(sleeps)
    for name, value in {"turns": (1.0, 0.0), "wants_processor": False, "transferred": 0, "work_of_children": 0}.items():
        monkeypatch.setattr(procfs, name, lambda *_, value=value: value)
    monkeypatch.setattr(procfs, "sleep_number", lambda thread: next(sleeps))
    monkeypatch.setattr(Activity, "_sample", lambda self: ([1, 1, 1], False))
    monkeypatch.setattr(Activity, "_is_busy", lambda self: False)
    activity._others = (0, 0)
    assert [activity._does_something() for _ in range(4)] == [True, True, works, works]


def idle_after(function):
    """(seconds for which the main thread had done nothing when a function came to its end, whether in a busy loop)."""
    activity, stop, found = Activity(), threading.Event(), deque([(0.0, False)], maxlen=1)

    def watch():
        while not stop.wait(0.1):
            activity.look()
            found.append((time.monotonic() - activity.since, activity.loops))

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
    words, found = [str(number % 1000) for number in range(100_000)], {}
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


@pytest.mark.parametrize(
    "function", [sleeps_again_and_again, spins, waits_for_a_value, waits_for_any_value, waits_for_a_lock]
)
def test_hangs(function):
    idle, loops = idle_after(function)
    assert idle > SECONDS / 4
    assert loops == (function in (spins, waits_for_a_value, waits_for_any_value))


@pytest.mark.parametrize(
    "function", [sleeps_once, multiplies, counts, counts_words, reads, reads_values, waits_for_a_process_that_works]
)
def test_is_at_work(function):
    idle, _ = idle_after(function)
    assert idle < SECONDS * 0.7


def watched(function):
    """Run a function while another thread looks at its variables again and again; how often it did."""
    stop, main, looks = threading.Event(), threading.get_ident(), [0]

    def look():
        while not stop.is_set():
            _state(sys._current_frames()[main], with_variables=True)
            looks[0] += 1

    thread = threading.Thread(target=look)
    thread.start()
    try:
        function()
    finally:
        stop.set()
        thread.join()
    return looks[0]


def test_what_a_function_lets_go_is_not_kept_alive():
    class Big:
        pass

    def drops():
        for _ in range(300_000):
            big = Big()
            gone = weakref.ref(big)
            big = None
            alive[gone() is not None] += 1

    alive = {True: 0, False: 0}
    assert watched(drops) > 10
    assert alive[True] <= 1 + alive[False] // 1000  # the other thread may hold one for the moment of its look


@pytest.mark.parametrize("text", ["(lambda value, more=added: value + more)(number)", "added + number"])
def test_code_that_is_evaluated_finds_its_variables(text):
    def evaluates(added=1):
        for number in range(20_000):
            assert eval(text) == number + 1

    assert watched(evaluates) > 10


def test_code_that_is_executed_keeps_what_it_sets():
    def executes(value=0):
        found = {}
        exec("for value in range(100_000): same = value\nassert same == value == 99_999\nfound['end'] = value")
        return found["end"]

    assert watched(lambda: [executes() for _ in range(10)]) > 10
