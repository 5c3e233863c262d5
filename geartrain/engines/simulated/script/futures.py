"""Futures of simulated operations: nobody completes them in the background, so whoever waits for one does.

Python's side asks by `wait` or `then`. PyTorch's own code may wait for one inside a backward, where nothing of Python
runs any more: for that case a thread looks whether the rank stands still for a future, and completes it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from torch.futures import Future

from geartrain.engines.simulated.script.link import Link, count_own_thread, here
from geartrain.engines.simulated.script.threads import asleep

LOOK = 0.02
"""Real seconds between two looks at a rank that may stand still (chosen)."""

real_sleep = time.sleep


class ResultFuture(Future[Any]):
    """A future that is resolved by whoever waits for it: no other thread of a simulated rank would do it."""

    def __init__(self, resolve: Callable[[], None]) -> None:
        super().__init__()
        self._resolve_it = resolve

    def wait(self) -> Any:
        if not self.done():
            self._resolve_it()
        return super().wait()

    def value(self) -> Any:
        self.wait()
        return super().value()

    def then(self, callback: Callable[[Future[Any]], Any]) -> Any:
        following = ResultFuture(self.wait)

        def call(done: Future[Any]) -> None:
            try:
                following.set_result(callback(self))
            except Exception as error:
                following.set_exception(error)

        super().then(call)
        return following


class _Waiting:
    """What a rank's threads may stand still for."""

    def __init__(self) -> None:
        self.entries: list[tuple[Callable[[], None], Future[Any], Link, int]] = []
        self.some = threading.Event()
        self.thread: threading.Thread | None = None

    def watch(self) -> None:
        """Complete the futures of a thread that has not run between two looks, and has not asked the kernel either."""
        before: dict[int, str] = {}
        while True:
            real_sleep(LOOK)
            entries = self.entries = [entry for entry in self.entries if not entry[1].done()]
            if not entries:
                self.some.clear()
                self.some.wait()
            now = {thread: asleep(thread) for _, _, link, thread in entries if not link.asking}
            stuck = {thread for thread, slept in now.items() if slept and before.get(thread) == slept}
            before = now
            for resolve, _, link, thread in entries:
                if thread in stuck:
                    own = here().activity
                    own.now = max(own.now, link.activity.now)
                    resolve()
                    link.activity.now = max(link.activity.now, own.now)


_waiting = _Waiting()


def resolve_if_stuck(resolve: Callable[[], None], future: Future[Any]) -> None:
    """Call `resolve` from another thread if the calling one should stand still in native code for the future."""
    _waiting.entries.append((resolve, future, here(), threading.get_native_id()))
    _waiting.some.set()
    if _waiting.thread is None:
        _waiting.thread = threading.Thread(target=_waiting.watch, name="futures", daemon=True)
        count_own_thread()
        _waiting.thread.start()
