"""Runs the SwitchML state machines over datagrams, with the same code on every engine.

Workers use `SwitchAllReduce`, and the switch runs `run_switch`. Packets are sent in bursts, each of which is one
simulator message or about one system call. The switch replies immediately, so results also arrive in bursts. The number
of slots is limited so that the windows of all workers fit into the smallest receive buffer.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.compute_accounting import add_simulated_op_time, untimed
from geartrain.common.errors import RunError
from geartrain.core.context import Context
from geartrain.papers.switchml.protocol.config import ProtocolConfig
from geartrain.papers.switchml.protocol.packets import (
    PacketRows,
    bytes_to_packet_rows,
    to_bytes,
)
from geartrain.papers.switchml.protocol.quantization import (
    BlockFloatingPoint,
    PacketPayloadArray,
    dequantize_cost,
    quantize_cost,
)
from geartrain.papers.switchml.protocol.sliding_window import (
    RetransmissionTimer,
    SlidingWindowSender,
    packets_per_burst,
)
from geartrain.papers.switchml.protocol.switch import SwitchState
from geartrain.simulator.capture.op_cost import dtype_key

STRAGGLER_TIMEOUT = 300.0
"""Seconds that the switch waits for a silent worker before it fails the run (our choice).

Workers wait twice as long for a silent switch.
"""
_MAX_RETRANSMIT_BACKOFF_FACTOR = 100
"""Ratio of the maximum to the minimum retransmission timeout (our choice)."""
_STRAGGLER_CHECK_SECONDS = 1.0
"""Seconds between the switch's checks for missing workers (our choice)."""


class LossyDatagramSocket:
    """Sends and receives datagrams in bursts, and drops some at random to simulate packet loss.

    Attributes:
        slots: Number of slots in use.
        is_lossy: Whether packets can be lost.
    """

    def __init__(self, ctx: Context, config: ProtocolConfig) -> None:
        self._datagrams = ctx.datagrams(config.packet_size)
        self._loss = config.packet_loss
        self._random: torch.Generator | None = None
        if config.packet_loss:
            self._random = ctx.rng("packets lost")
        # The switch's receive buffer must hold a full window of every worker, or it would drop packets.
        max_slots = self._datagrams.receive_buffer_bytes // (ctx.num_workers * config.packet_size)
        self.slots = max(1, min(config.slots, max_slots))
        self.is_lossy = config.packet_loss > 0 or not self._datagrams.reliable
        self.operation = self._datagrams.operation
        self.close = self._datagrams.close

    def send(self, targets: Sequence[int], rows: PacketRows, burst: int) -> None:
        for begin in range(0, len(rows), burst):
            self._datagrams.send(targets, to_bytes(rows[begin : begin + burst]))

    def receive(self, deadline: float | None, enough: int) -> list[PacketRows]:
        batches = self._datagrams.receive(deadline, enough)
        return [self._drop_randomly(bytes_to_packet_rows(packets)) for packets in batches]

    def _drop_randomly(self, rows: PacketRows) -> PacketRows:
        if self._random is None:
            return rows
        with untimed():
            draws = torch.rand(len(rows), generator=self._random, device=self._random.device)
            kept: PacketRows = rows[(draws >= self._loss).cpu().numpy()]
        return kept


class SwitchAllReduce:
    """All-reduces one tensor at a time through the switch. All workers get bit-identical results.

    Args:
        ctx: The worker's context.
        config: Protocol parameters, which must be the same on all ranks.
        switch: Rank of the switch.

    Attributes:
        packets: Number of packets sent so far, excluding retransmissions.
    """

    def __init__(self, ctx: Context, config: ProtocolConfig, switch: int) -> None:
        self._ctx = ctx
        self._config = config
        self._switch = switch
        self._socket = LossyDatagramSocket(ctx, config)
        self._timer = RetransmissionTimer(config.timeout, _MAX_RETRANSMIT_BACKOFF_FACTOR * config.timeout)
        self.packets = 0

    def __call__(self, flat: Tensor, group: dist.ProcessGroup) -> None:
        """Sum `flat` in place over `group`, which must consist of all workers."""
        if not flat.numel():
            return
        numel = flat.numel()
        element_size = flat.element_size()
        dtype = dtype_key(flat.dtype)
        with self._socket.operation("all_reduce", flat.nbytes, range(group.size())):
            # Quantization really runs on the host, in NumPy. A simulation charges what it would cost on the device.
            add_simulated_op_time(quantize_cost(numel, element_size, dtype))
            with untimed():
                chunks = split_into_packet_payloads(flat, self._config.values_per_packet)
                self._stream_through_switch(chunks, BlockFloatingPoint(group.size(), chunks.dtype))
                if not flat.is_meta:
                    flat.copy_(torch.from_numpy(chunks.reshape(-1)[:numel]))
            add_simulated_op_time(dequantize_cost(numel, element_size, dtype))

    def _stream_through_switch(self, chunks: PacketPayloadArray, quantizer: BlockFloatingPoint) -> None:
        clock = self._ctx.clock
        socket = self._socket
        stream = SlidingWindowSender(self._ctx.rank, chunks, quantizer, socket.slots, self.packets, self._timer)
        self.packets += stream.num_packets
        burst = packets_per_burst(len(chunks), self._config.burst)
        last_progress = clock.now()
        outgoing = stream.start(last_progress)
        while not stream.done:
            for rows in outgoing:
                socket.send([self._switch], rows, burst)
            deadline = stream.deadline if socket.is_lossy else None
            received = socket.receive(deadline, enough=burst)
            now = clock.now()
            outgoing = []
            for rows in received:
                outgoing += stream.on_packets(rows, now)
            if received:
                last_progress = now
            if socket.is_lossy and now >= stream.deadline:
                outgoing += stream.on_timeout(now)
                self._check_switch_alive(now - last_progress)

    def _check_switch_alive(self, silent: float) -> None:
        if silent > 2 * STRAGGLER_TIMEOUT:
            raise RunError(
                f"the switch (rank {self._switch}) has not answered worker {self._ctx.rank} for {silent:.0f} s, "
                "despite retransmissions.\n"
                "  check that it is still running and that packets reach it"
            )

    def close(self) -> None:
        self._socket.close()


def run_switch(ctx: Context, config: ProtocolConfig, socket: LossyDatagramSocket) -> None:
    """Run the switch forever. Raise `RunError` if workers wait too long for one that sends nothing."""
    state = SwitchState(ctx.num_workers, socket.slots, config.values_per_packet)
    workers = range(ctx.num_workers)
    last_check = ctx.clock.now()
    last_progress = last_check
    while True:
        missing = state.missing_workers()
        deadline = None
        if socket.is_lossy and missing:
            deadline = last_check + _STRAGGLER_CHECK_SECONDS
        received = socket.receive(deadline, enough=config.burst * len(workers))
        now = ctx.clock.now()
        if not missing:  # Idle time does not count as waiting.
            last_check = now
            last_progress = now
        for rows in received:
            replies = state.on_packets(rows)
            for results in replies.broadcast_packets:
                socket.send(workers, results, config.burst)
                last_progress = now
            for worker, results in replies.unicast_packets:
                socket.send([worker], results, config.burst)
        # On a reliable transport, the engine detects a missing worker as a deadlock.
        if socket.is_lossy and now >= last_check + _STRAGGLER_CHECK_SECONDS:
            last_check = now
            _raise_if_workers_timed_out(state.missing_workers(), now - last_progress)


def _raise_if_workers_timed_out(missing: Sequence[int], waited: float) -> None:
    if missing and waited > STRAGGLER_TIMEOUT:
        ranks = ", ".join(str(rank) for rank in missing)
        raise RunError(
            f"the other workers have waited {waited:.0f} s for worker(s) {ranks}, "
            "from which the switch received no packet.\n"
            "  check that they are still running, "
            "and that all workers make the same calls with tensors of the same sizes"
        )


def split_into_packet_payloads(flat: Tensor, width: int) -> PacketPayloadArray:
    """Return `flat` as a zero-padded NumPy array of shape `(chunks, width)`, without copying if possible.

    A meta tensor gives a read-only array of zeros that takes no memory.
    """
    count = math.ceil(flat.numel() / width)
    if flat.is_meta:
        return np.broadcast_to(np.zeros((), np.float32), (count, width))
    if flat.dtype not in (torch.float32, torch.float64):
        flat = flat.float()
    host = flat.detach().cpu()
    if host.numel() != count * width:
        host = torch.cat([host, host.new_zeros(count * width - host.numel())])
    chunks: PacketPayloadArray = host.numpy().reshape(count, width)
    return chunks
