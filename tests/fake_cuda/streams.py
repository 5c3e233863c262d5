"""Streams and events, which track the order that CUDA guarantees with vector clocks.

Kernels run at once, but count as unfinished until something waits for them. So a missing wait is found on every run,
whatever the timing.

A kernel may also take time. Each stream is then a queue: launching returns at once, events get the time at which the
queue reaches them, and a host that waits sleeps until then.
"""

import itertools
import threading
import time
from collections import defaultdict
from dataclasses import dataclass

import torch

from tests.fake_cuda import activity, backend

HOST = "host"
"""Stands for the host among the stream IDs."""

_STREAM_POLLS_UNTIL_COMPLETE = 3
_EVENT_POLLS_UNTIL_COMPLETE = 20  # more than the engine's timestamps make between two kernels

lock = threading.RLock()
_stream_ids = itertools.count(1)
_clocks = defaultdict(dict)  # _clocks[a][b] is the number of the last kernel of stream b that stream a has waited for
_finish_times = defaultdict(float)  # on the monotonic clock, of the work that each stream has or waits for
_num_kernels = 0


class _Current(threading.local):
    """As in CUDA, a new thread starts on the default stream of GPU 0."""

    device = 0
    stream = 0


current = _Current()


@dataclass(frozen=True)
class Kernel:
    """One launch of an operator or a collective."""

    name: str
    stream: int | str
    number: int
    location: str

    def precedes(self, stream):
        """Return whether this kernel is certain to finish before the next one on `stream` starts."""
        return any(_clocks[waiter].get(self.stream, 0) >= self.number for waiter in (stream, HOST))

    def __str__(self):
        return f"{self.name} on stream {self.stream} at {self.location}"


def launch(name, stream):
    global _num_kernels
    with lock:
        _num_kernels += 1
        _clocks[stream][stream] = _num_kernels
        activity.record_thread()
        return Kernel(name, stream, _num_kernels, activity.caller())


class _DeviceTime:
    """A clock that advances only while the host waits for the GPU."""

    seconds = 0.0

    def monotonic(self):
        return self.seconds

    def sleep(self, seconds):
        self.seconds += seconds


def stop_host_time():
    """Make events show only the time of the kernels, and let nobody really wait. Call before any kernel takes time."""
    global time
    time = _DeviceTime()
    _finish_times.clear()


def occupy(stream, seconds):
    """Let the kernel that was just launched on `stream` take `seconds`."""
    with lock:
        _finish_times[stream] = max(_finish_times[stream], time.monotonic()) + seconds


def _advance(stream, clock, finish_time):
    if stream == HOST and (seconds := finish_time - time.monotonic()) > 0:
        time.sleep(seconds)
    with lock:
        _finish_times[stream] = max(_finish_times[stream], finish_time)
        own = _clocks[stream]
        for other, number in clock.items():
            own[other] = max(own.get(other, 0), number)


def wait_stream(stream, other):
    """Order all later work of `stream` after the work that `other` has so far."""
    if stream != other:
        _advance(stream, dict(_clocks[other]), _finish_times[other])


def synchronize_stream(stream):
    activity.record_synchronization()
    wait_stream(HOST, stream)


def synchronize_device(index=None):
    activity.record_synchronization()
    for stream in list(_clocks):
        wait_stream(HOST, stream)


class Stream(torch.Stream):
    """Replaces `torch.cuda.Stream`."""

    def __new__(cls, device=None, priority=0, *, stream_id=None, device_index=None, device_type=backend.CUDA_TYPE):
        if stream_id is None:
            stream_id = next(_stream_ids)
            device_index = torch.cuda._get_device_index(device, optional=True)
        return super().__new__(cls, stream_id=stream_id, device_index=device_index, device_type=device_type)

    def __init__(self, *args, **kwargs):
        self._contexts = []
        self._num_polls = 0

    def wait_event(self, event):
        event.wait(self)

    def wait_stream(self, stream):
        wait_stream(self.stream_id, stream.stream_id)

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def query(self):
        """Return whether the host has waited for this stream. Every few polls, the stream catches up."""
        self._num_polls += 1
        if self._num_polls % _STREAM_POLLS_UNTIL_COMPLETE == 0 and _finish_times[self.stream_id] <= time.monotonic():
            wait_stream(HOST, self.stream_id)
        return self.record_event().query()

    def synchronize(self):
        synchronize_stream(self.stream_id)

    def __enter__(self):
        self._contexts.append(torch.cuda.stream(self))
        self._contexts[-1].__enter__()
        return self

    def __exit__(self, *error):
        self._contexts.pop().__exit__(*error)


class Event:
    """Replaces `torch.cuda.Event`."""

    def __init__(self, enable_timing=False, **options):
        self.clock = {}
        self._has_timing = enable_timing
        self._seconds = 0.0
        self._recorded_after = 0
        self._polled_after = 0
        self._num_polls = 0

    def record(self, stream=None):
        stream_id = current.stream if stream is None else stream.stream_id
        self.clock = dict(_clocks[stream_id])
        self._recorded_after = _num_kernels
        self._seconds = max(time.monotonic(), _finish_times[stream_id])

    def wait(self, stream=None):
        _advance(current.stream if stream is None else stream.stream_id, self.clock, self._seconds)

    def _is_complete(self):
        return all(_clocks[HOST].get(stream, 0) >= number for stream, number in self.clock.items())

    def query(self):
        """Return whether the host has waited for this event. Polling it in a loop that launches nothing is a wait."""
        if self._polled_after != _num_kernels:
            self._polled_after = _num_kernels
            self._num_polls = 0
        self._num_polls += 1
        if self._num_polls >= _EVENT_POLLS_UNTIL_COMPLETE and self._seconds <= time.monotonic():
            _advance(HOST, self.clock, self._seconds)
        return self._is_complete()

    def synchronize(self):
        if self._recorded_after == _num_kernels and not self._is_complete():  # no later kernel keeps the GPU busy
            activity.record_synchronization()
        _advance(HOST, self.clock, self._seconds)

    def elapsed_time(self, end):
        if not all(event._has_timing and event._is_complete() for event in (self, end)):
            raise RuntimeError("elapsed_time needs two completed events with enable_timing=True")
        return (end._seconds - self._seconds) * 1e3
