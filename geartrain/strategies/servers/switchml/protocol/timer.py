"""Adaptive retransmission timeout, shared by all packets that a worker has in flight.

    r        the longest round trip in a batch of results, ignoring retransmitted packets (Karn's rule)
    srtt    += (r - srtt) / 8,   rttvar += (|r - srtt| - rttvar) / 4
    timeout  = max(min_timeout, srtt + 4 * rttvar),   doubled on each expiry, up to max_timeout

The backoff lasts until a packet is answered without retransmission. A round trip includes waiting for the slowest
worker and, on a busy host, for all queued packets. Without backoff or Karn's rule, needless retransmissions flood the
switch (measured: six packets for one).

Source: the estimate is TCP's (RFC 6298); the doubling is in SwitchML's code, too, after 100 timeouts.
"""

from __future__ import annotations


class RetransmissionTimer:
    """Estimates the retransmission timeout from round-trip times, with exponential backoff.

    Args:
        min_timeout: Lower bound and initial value, in seconds.
        max_timeout: Upper bound in seconds.
    """

    def __init__(self, min_timeout: float, max_timeout: float) -> None:
        self._min_timeout, self._max_timeout = min_timeout, max(min_timeout, max_timeout)
        self._srtt: float | None = None
        self._rttvar, self._backoff = 0.0, 1.0

    @property
    def timeout(self) -> float:
        """Seconds after which a packet without an answer is sent again."""
        estimate = 0.0 if self._srtt is None else self._srtt + 4 * self._rttvar
        return min(max(estimate, self._min_timeout) * self._backoff, self._max_timeout)

    def record_round_trip(self, seconds: float) -> None:
        """Update the estimate with the longest round trip among packets that were sent only once."""
        self._backoff = 1.0
        if self._srtt is None:
            self._srtt, self._rttvar = seconds, seconds / 2
            return
        self._rttvar += (abs(seconds - self._srtt) - self._rttvar) / 4
        self._srtt += (seconds - self._srtt) / 8

    def back_off(self) -> None:
        """Double the timeout after it has expired."""
        if self.timeout < self._max_timeout:
            self._backoff *= 2
