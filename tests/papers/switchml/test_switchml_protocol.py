"""Tests that the SwitchML state machines sum exactly despite lost, duplicated and reordered packets."""

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from geartrain.papers.switchml.protocol.packets import sequence_numbers, slots_of_sequence_numbers
from geartrain.papers.switchml.protocol.quantization import (
    INT32_MAX,
    MIN_EXPONENT,
    NONFINITE_EXPONENT,
    BlockFloatingPoint,
)
from geartrain.papers.switchml.protocol.sliding_window import (
    RetransmissionTimer,
    SlidingWindowSender,
)
from geartrain.papers.switchml.protocol.switch import SwitchState
from tests.papers.switchml.switchml_helpers import LossyNetwork, aggregate

SHAPES = st.tuples(
    st.integers(1, 4),  # workers
    st.integers(1, 25),  # elements
    st.integers(1, 4),  # in a packet
    st.integers(1, 5),  # slots
)
NETWORKS = st.builds(
    LossyNetwork, st.integers(0, 2**32), loss=st.floats(0, 0.25), copies=st.floats(0, 0.3), late=st.integers(1, 60)
)


QUANTIZER = BlockFloatingPoint(4, np.float64)  # exact for the integers of `tensors`, on up to four workers


def tensors(workers, numel, seed=0, dtype=np.int32):
    random = np.random.default_rng(seed)
    if dtype == np.int32:
        return [random.integers(-(2**20), 2**20, numel).astype(dtype) for _ in range(workers)]
    return [(random.standard_normal(numel) * 2.0 ** random.integers(-20, 20)).astype(dtype) for _ in range(workers)]


@pytest.mark.extended
@settings(max_examples=60, deadline=None)
@given(SHAPES, NETWORKS)
def test_integer_sums_are_exact_on_faulty_network(shape, network):
    workers, numel, width, slots = shape
    inputs = tensors(workers, numel)
    results, *_ = aggregate(inputs, QUANTIZER, network=network, slots=slots, width=width, rounds=3)
    for rounds in results:
        assert all((found == sum(inputs)).all() for found in rounds)


@settings(max_examples=40, deadline=None)
@given(SHAPES, NETWORKS, st.integers(0, 1000))
def test_float_sums_are_within_bound_and_identical_on_all_workers(shape, network, seed):
    workers, numel, width, slots = shape
    inputs = tensors(workers, numel, seed, np.float32)
    quantizer = BlockFloatingPoint(workers)
    results, *_ = aggregate(inputs, quantizer, network=network, slots=slots, width=width)
    exact = sum(x.astype(np.float64) for x in inputs)
    found = results[0][0]
    assert all((rounds[0] == found).all() for rounds in results)
    for begin in range(0, numel, width):
        part = slice(begin, begin + width)
        local_exponents = [quantizer.scale_exponents(x[None, part]) for x in inputs]
        factor = float(quantizer.scale_factors(np.max(local_exponents, axis=0))[0])
        # And the sum is rounded to a float32.
        bound = workers / (2 * factor) + np.abs(exact[part]) * 2.0**-24
        assert (np.abs(found[part] - exact[part]) <= bound).all()


def test_lossless_packet_count_is_chunks_plus_exponent_window():
    for workers, numel, width, slots in ((1, 7, 3, 2), (3, 40, 4, 3), (2, 5, 8, 4), (4, 12, 3, 8)):
        chunks = -(-numel // width)
        inputs = tensors(workers, numel)
        _, sent, packets = aggregate(inputs, QUANTIZER, network=LossyNetwork(0), slots=slots, width=width)
        assert packets == [chunks + min(slots, chunks)] * workers
        assert sent == 2 * sum(packets)  # as many results as packets


@pytest.mark.extended
@settings(max_examples=30, deadline=None)
@given(SHAPES, NETWORKS)
def test_workers_differ_by_at_most_one_phase_per_slot(shape, network):
    workers, numel, width, slots = shape

    def on_iteration(streams, switch):
        newest = switch._newest  # of each worker and slot
        used = newest >= 0
        phase = np.where(used, newest // slots, -1)
        for slot in range(slots):
            assert phase[:, slot].max() - phase[:, slot].min() <= 1

    aggregate(
        tensors(workers, numel),
        QUANTIZER,
        network=network,
        slots=slots,
        width=width,
        rounds=2,
        on_iteration=on_iteration,
    )


class OnePool(SwitchState):
    def _locate_slots(self, sequence):
        slot, version = slots_of_sequence_numbers(sequence, self._slots)
        return slot, np.zeros_like(version)

    def _mark_packets_seen(self, worker, version, slot):  # a new phase clears the bit, to avoid a deadlock
        self._seen[version, slot, worker] = True

    def _process_worker_packets(self, worker, rows, replies):
        newer = sequence_numbers(rows) > self._newest[worker, sequence_numbers(rows) % self._slots]
        self._seen[0, (sequence_numbers(rows) % self._slots)[newer], worker] = False
        super()._process_worker_packets(worker, rows, replies)


class NeverClearsSeenBits(SwitchState):
    def _mark_packets_seen(self, worker, version, slot):
        self._seen[version, slot, worker] = True


class AcceptsStaleDuplicates(SwitchState):
    def _non_stale_packet_mask(self, worker, slot, sequence):
        return np.ones(len(sequence), np.bool_)


def protocol_fails(kind, **network):
    """Return whether any random schedule gives wrong sums, overruns the window or does not finish."""
    for seed in range(20):
        inputs = tensors(3, 24)
        switch = kind(3, 2, 2)
        try:
            results, *_ = aggregate(
                inputs,
                QUANTIZER,
                network=LossyNetwork(seed, **network),
                slots=2,
                width=2,
                switch=switch,
                patience=2000,
            )
        except (TimeoutError, AssertionError, RuntimeWarning):  # NumPy warns if a wrong exponent overflows
            return True
        if not all((rounds[0] == sum(inputs)).all() for rounds in results):
            return True
    return False


@pytest.mark.parametrize("kind", [OnePool, NeverClearsSeenBits])
def test_protocol_needs_second_pool_and_seen_bit_clearing(kind):
    assert protocol_fails(kind, loss=0.1)
    assert not protocol_fails(SwitchState, loss=0.1)


@pytest.mark.extended
def test_seen_bits_alone_fail_on_very_stale_duplicates():
    """This is why the switch tracks each worker's newest packet, unlike the paper's."""
    assert protocol_fails(AcceptsStaleDuplicates, loss=0.1, copies=0.5, late=200)
    assert not protocol_fails(SwitchState, loss=0.1, copies=0.5, late=200)
    assert not protocol_fails(AcceptsStaleDuplicates, loss=0.1)


# Quantization


@settings(max_examples=60, deadline=None)
@given(st.integers(1, 256), st.integers(-60, 60))
def test_maximal_values_do_not_overflow(workers, exponent):
    largest = np.float32(math.ldexp(1 - 2.0**-24, exponent))
    chunk = np.array([[largest, -largest]], np.float32)
    quantizer = BlockFloatingPoint(workers)
    agreed = quantizer.scale_exponents(chunk)
    assert agreed[0] == exponent  # 2^e > max|x| >= 2^(e - 1)
    total = quantizer.quantize(chunk, agreed).astype(np.int64) * workers
    assert np.abs(total).max() <= INT32_MAX
    assert float(quantizer.scale_factors(agreed)[0]) > (INT32_MAX / workers) / 2.0**exponent / 2, (
        "at most a bit is given away"
    )


def test_a_chunk_of_zeros_and_denormals_has_a_finite_factor():
    quantizer = BlockFloatingPoint(2)
    chunks = np.array([[0, 0], [1e-45, 0], [-1e-30, 1e-33]], np.float32)
    agreed = quantizer.scale_exponents(chunks)
    assert agreed.tolist()[:2] == [MIN_EXPONENT, MIN_EXPONENT]
    with np.errstate(all="raise", under="ignore"):
        restored = quantizer.dequantize(quantizer.quantize(chunks, agreed), agreed)
    assert np.isfinite(restored).all() and (restored[0] == 0).all()
    assert restored[2, 0] == pytest.approx(-1e-30)
    small = [np.zeros(2, np.float32), np.full(2, 1e-3, np.float32)]
    results, *_ = aggregate(small, quantizer, network=LossyNetwork(0), slots=2, width=2)
    assert results[0][0] == pytest.approx(1e-3, rel=1e-7), "zeros of one worker cost the others no bits"


def test_outlier_reduces_precision_of_its_chunk_only():
    quantizer = BlockFloatingPoint(4)
    chunks = np.array([[1e20, 1.0], [1.0, 2.0]], np.float32)
    agreed = quantizer.scale_exponents(chunks)
    restored = quantizer.dequantize(quantizer.quantize(chunks, agreed), agreed)
    assert restored[0, 1] == 0 and restored[1].tolist() == [1, 2]


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_nonfinite_value_makes_only_its_chunk_nan_on_all_workers(bad):
    inputs = tensors(2, 9, dtype=np.float32)
    inputs = [x / np.abs(x).max() for x in inputs]
    inputs[1][4] = bad
    results, *_ = aggregate(inputs, BlockFloatingPoint(2), network=LossyNetwork(1, loss=0.1), slots=2, width=3)
    for (found,) in results:
        assert np.isnan(found[3:6]).all() and np.isfinite(found[:3]).all() and np.isfinite(found[6:]).all()
    assert BlockFloatingPoint(2).scale_exponents(inputs[1][None, 3:6]).tolist() == [NONFINITE_EXPONENT]


# The window and its timer


def test_duplicate_result_is_ignored():
    switch = SwitchState(1, 2, 2)
    timer = RetransmissionTimer(1.0, 1.0)
    stream = SlidingWindowSender(0, np.arange(12, dtype=np.int32).reshape(6, 2), QUANTIZER, 2, 0, timer)
    (rows,) = stream.start(0.0)
    (results,) = switch.on_packets(rows).broadcast_packets
    (rows,) = stream.on_packets(results, 0.0)
    assert len(rows) == 2
    assert stream.on_packets(results, 0.0) == []
    (results,) = switch.on_packets(rows).broadcast_packets
    assert len(stream.on_packets(results, 0.0)[0]) == 2


def test_timer_backs_off_and_ignores_retransmitted_packets():
    timer = RetransmissionTimer(1.0, 10.0)
    stream = SlidingWindowSender(0, np.zeros((4, 1), np.int32), QUANTIZER, 2, 0, timer)
    switch = SwitchState(1, 2, 1)
    (rows,) = stream.start(0.0)
    assert stream.on_timeout(0.5) == [] and stream.deadline == 1.0
    assert len(stream.on_timeout(1.0)[0]) == 2
    assert (timer.timeout, stream.deadline) == (2.0, 3.0)
    stream.on_timeout(3.0)
    assert timer.timeout == 4.0
    (results,) = switch.on_packets(rows).broadcast_packets
    (rows,) = stream.on_packets(results, 3.5)
    assert timer.timeout == 4.0, "sent twice: which one was answered cannot be told"
    stream.on_packets(switch.on_packets(rows).broadcast_packets[0], 4.0)
    assert timer.timeout == pytest.approx(0.5 + 4 * 0.25)
    for _ in range(9):
        timer.back_off()
    assert timer.timeout == 10.0


def test_switch_reports_missing_workers():
    switch = SwitchState(3, 2, 1)
    for worker in (0, 2):
        stream = SlidingWindowSender(worker, np.zeros((2, 1), np.int32), QUANTIZER, 2, 0, RetransmissionTimer(1.0, 1.0))
        assert switch.missing_workers() == ([] if worker == 0 else [1, 2])
        switch.on_packets(stream.start(0.0)[0])
    assert switch.missing_workers() == [1]
