"""Other threads are located as `traceback` locates them, and no garbage collection can turn that into a crash."""

import re
import subprocess
import sys
import threading
import traceback
from pathlib import Path

import pytest

import geartrain
from geartrain.common.usercode.thread_stacks import thread_stacks

# A collection in a watching thread lets the main thread return from the frames that the other one is looking at.
WATCHED_RECURSION = """
import gc, threading, time
import torch._dynamo
from geartrain.common.torch_compat.compiler import is_any_thread_compiling
from geartrain.core.trace.rank_log import RankLog
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.launch.watchdog import deadline, heartbeat

def on_collection(phase, info):
    if threading.current_thread() is not threading.main_thread():
        time.sleep(0.001)

def calls(depth):
    return calls(depth - 1) if depth else time.sleep(0.001)

def generators(depth):
    yield from generators(depth - 1) if depth else [time.sleep(0.001)]

def exceptions(depth):
    try:
        return exceptions(depth - 1) if depth else 1 / bool(time.sleep(0.001))
    except ZeroDivisionError:
        if depth % 20:
            raise

def watch():
    while len(locations) < 30:
        assert not is_any_thread_compiling() and not deadline._is_in_debugger()
        assert heartbeat._thread_blocking_shutdown() is None
        locations.append(heartbeat.inspect_rank(recorder, threading.main_thread().ident).source_location)

locations = []
recorder = RankLogRecorder(RankLog(0, "worker"))
gc.freeze()
gc.callbacks.append(on_collection)
gc.set_threshold(10)
watcher = threading.Thread(target=watch)
watcher.start()
depth = 0
while watcher.is_alive():
    depth = (depth + 37) % 300
    calls(depth), list(generators(depth)), exceptions(depth)
print(sum("script.py" in location for location in locations))
"""


@pytest.mark.parametrize("filename", ["train.py", 'my "runs", line 3 in x/données/训练🙂.py', r"C:\users\x64\train.py"])
def test_stack_equals_the_one_that_the_thread_extracts_itself(filename):
    source = "def übung():\n    seen.extend(traceback.extract_stack()); arrived.release(); leave.acquire()"
    names = {"seen": [], "traceback": traceback, "arrived": threading.Lock(), "leave": threading.Lock()}
    exec(compile(source, filename, "exec"), names)
    names["arrived"].acquire()
    thread = threading.Thread(target=names["übung"])
    with names["leave"]:
        thread.start()
        names["arrived"].acquire()
        stack = thread_stacks()[thread.ident]
    thread.join()
    assert stack == [(frame.filename, frame.lineno, frame.name) for frame in names["seen"]]
    assert stack[-1] == (filename, 2, "übung")
    assert thread.ident not in thread_stacks()


def test_deep_stack_keeps_its_innermost_frames():
    def descend(depth):
        return descend(depth - 1) if depth else thread_stacks()[threading.get_ident()]

    assert [name for _, _, name in descend(300)][-3:] == ["descend", "descend", "thread_stacks"]


def test_no_source_file_reads_the_frames_of_running_threads():
    unsafe = re.compile(r"\b(_current_frames|dump_traceback_later|faulthandler\.register)\(")
    sources = Path(geartrain.__file__).parent.rglob("*.py")
    assert [path for path in sources if unsafe.search(path.read_text(encoding="utf-8"))] == []


@pytest.mark.extended
@pytest.mark.multi
def test_watching_a_recursion_survives_collections_that_release_the_gil(tmp_path):
    (tmp_path / "script.py").write_text(WATCHED_RECURSION)
    done = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "30\n"), done.stderr
