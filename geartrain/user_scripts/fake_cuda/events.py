"""`torch.cuda.Stream` and `Event` on the rank's virtual time."""

from __future__ import annotations

import itertools
from typing import Any, Self, cast

import torch

from geartrain.common.errors import ScriptError
from geartrain.user_scripts.cuda_streams import GpuTimeline
from geartrain.user_scripts.fake_cuda import unsupported
from geartrain.user_scripts.fake_cuda.graphs.capture import capturable, check_not_capturing

CUDA_DEVICE_TYPE = 1  # PyTorch's number for CUDA

_stream_ids = itertools.count(1)
timeline: GpuTimeline  # set by `install`


def install(streams: GpuTimeline) -> None:
    """Replace PyTorch's stream and event classes with versions that use the rank's virtual time."""
    global timeline
    timeline = streams
    cuda: Any = torch.cuda
    namespace: Any = torch
    for owner in (cuda, cuda.streams, namespace):
        owner.Stream = Stream
        owner.Event = Event
    cuda.ExternalStream = cuda.streams.ExternalStream = ExternalStream


class Stream(torch.Stream):
    """Replacement for `torch.cuda.Stream` that runs in virtual time."""

    def __new__(cls, device: Any = None, priority: int = 0, **kwargs: Any) -> Self:
        if "stream_id" in kwargs:
            stream_id = kwargs["stream_id"]
            index = kwargs["device_index"]
        else:
            index = torch.cuda.current_device() if device is None else torch.cuda._utils._get_device_index(device, True)
            stream_id = next(_stream_ids)
        return super().__new__(cls, stream_id=stream_id, device_index=index, device_type=CUDA_DEVICE_TYPE)

    def __init__(self, device: Any = None, priority: int = 0, **kwargs: Any) -> None:
        if priority < 0:
            timeline.high_priority.add(self.key)

    @property
    def priority(self) -> int:
        return -1 if self.key in timeline.high_priority else 0

    @property
    def key(self) -> tuple[int, int]:
        return self.device_index, self.stream_id

    @property
    def cuda_stream(self) -> int:
        return int(self.stream_id)

    @staticmethod
    def priority_range() -> tuple[int, int]:
        return 0, -1

    def wait_event(self, event: Any) -> None:
        event.wait(self)

    @capturable
    def wait_stream(self, stream: Any) -> None:
        timeline.wait(timeline.end_time(stream.key), self.key, timeline.wait_causes.get(stream.key))

    def record_event(self, event: Any = None) -> Any:
        event = Event() if event is None else event
        event.record(self)
        return event

    def query(self) -> bool:
        return timeline.has_passed(timeline.end_time(self.key))

    def synchronize(self) -> None:
        check_not_capturing("synchronize()")
        timeline.block_until(timeline.end_time(self.key), self.key)

    def __enter__(self) -> Self:
        context = torch.cuda.stream(cast("Any", self))
        vars(self).setdefault("_contexts", []).append(context)
        context.__enter__()
        return self

    def __exit__(self, *exception: object) -> None:
        vars(self)["_contexts"].pop().__exit__(*exception)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Stream) and self.key == other.key

    def __hash__(self) -> int:
        return hash(self.key)

    def __repr__(self) -> str:
        return f"<torch.cuda.Stream device={self.device} cuda_stream={self.cuda_stream:#x}>"


class ExternalStream(Stream):
    """Replacement for `torch.cuda.ExternalStream` that always raises `ScriptError`."""

    def __new__(cls, stream_ptr: int, device: Any = None, **kwargs: Any) -> Self:
        raise ScriptError(
            unsupported.unsupported_message("takes a stream of another CUDA library", "use torch.cuda.Stream()")
        )


class Event(torch.Event):
    """Replacement for `torch.cuda.Event` that records virtual time."""

    def __new__(cls, enable_timing: bool = False, **kwargs: Any) -> Self:
        return super().__new__(cls, device=torch.device("cpu"))

    def __init__(self, enable_timing: bool = False, **kwargs: Any) -> None:
        self.timed = enable_timing
        self.time: float | None = None
        self._cause: Any = None

    @capturable
    def record(self, stream: Any = None) -> None:
        key = timeline.current if stream is None else stream.key
        self.time = timeline.end_time(key)
        self._cause = timeline.wait_causes.get(key)

    @capturable
    def wait(self, stream: Any = None) -> None:
        if self.time is not None:
            timeline.wait(self.time, None if stream is None else stream.key, self._cause)

    def query(self) -> bool:
        return self.time is None or timeline.has_passed(self.time)

    def synchronize(self) -> None:
        check_not_capturing("synchronize()")
        if self.time is not None:
            timeline.block_until(self.time)

    def elapsed_time(self, end: Event) -> float:  # type: ignore[override]
        """Milliseconds between two events."""
        if not (self.timed and end.timed):
            raise ValueError("Both events must be created with argument 'enable_timing=True'.")
        if self.time is None or end.time is None:
            raise ValueError("Both events must be recorded before calculating elapsed time.")
        if not (self.query() and end.query()):
            raise RuntimeError("Both events must be completed before calculating elapsed time: synchronize first")
        return (end.time - self.time) * 1e3
