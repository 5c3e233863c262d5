"""Tests of traced memory against hand calculations and real allocations."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F

from geartrain.core.model.analysis.allocations import AllocationTracker
from geartrain.simulator.capture.memory_tracker import upper_envelope
from geartrain.simulator.memory import peak_bytes_at_batch_size
from geartrain.simulator.models.tracing.tracer import trace_step
from geartrain.tasks.models.gpt2 import GPT2Size, gpt2
from tests.peak_memory import measure_peak_bytes, peak_live_bytes


def trace_memory(model, step, optimizer):
    return trace_step(model, step, name="made", source="here", optimizer=optimizer).memory


def linear_step(model, samples):
    return model(torch.empty(samples, 4, device=next(model.parameters()).device)).sum()


def test_linear_layer_memory_matches_hand_calculation():
    """4 -> 3 without bias: inputs of 16 bytes a sample, outputs of 12, one gradient of 48 bytes, a loss of 4."""
    shape = trace_memory(nn.Linear(4, 3, bias=False), linear_step, None)
    assert (shape.buffers, shape.update) == (0, 0)
    assert shape.forward == ((4.0, 28.0),)  # the loss is allocated before the outputs are freed
    # The outputs are freed. The loss, the seed gradient and the weight gradient remain.
    assert shape.backward_fresh == ((4.0 + 4.0 + 48.0, 16.0),)
    assert shape.backward_kept == shape.backward_fresh  # a gradient is moved only after it is computed


def test_preallocated_gradients_are_excluded_from_backward_peak():
    """Two layers of 4 x 4: when the gradient of the first is made, that of the second has moved."""
    shape = trace_memory(nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False)), linear_step, None)
    # At batch size 0: the loss, the seed gradient and the 64-byte gradients.
    assert peak_bytes_at_batch_size(shape.backward_fresh, 0) == 4 + 4 + 2 * 64
    assert peak_bytes_at_batch_size(shape.backward_kept, 0) == 4 + 4 + 64


def test_largest_layer_peak_equals_step_peak():
    """Each layer's peak also covers the activations saved by earlier layers."""
    workload = trace_step(
        gpt2(GPT2Size(hidden_size=16, num_layers=2, num_heads=2, seq_len=8)), token_step, name="made", source="here"
    )
    layers, memory = [layer for layer in workload.layers if layer.forward_held], workload.memory
    for samples in (1, 50):
        assert max(
            peak_bytes_at_batch_size(layer.forward_held, samples) for layer in layers
        ) == peak_bytes_at_batch_size(memory.forward, samples)
        assert max(
            peak_bytes_at_batch_size(layer.backward_held, samples) for layer in layers
        ) == peak_bytes_at_batch_size(memory.backward_kept, samples)
    before = 0.0  # activations saved so far, a lower bound on a layer's peak
    for layer in layers:
        assert peak_bytes_at_batch_size(layer.forward_held, 50) >= 50 * before
        before += layer.activation


def token_step(model, samples):
    return model(torch.zeros(samples, 8, dtype=torch.long, device="meta")).sum()


def test_buffers_include_frozen_parameters():
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    model[0].bias.requires_grad_(False)
    shape = trace_memory(model, linear_step, None)
    assert shape.buffers == 16 + 2 * 16 + 8  # the bias; mean, variance, and how many batches there were (int64)


@pytest.mark.parametrize(
    ("optimizer", "copies"),
    [
        (lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, foreach=False), 0),  # all in place
        (lambda p: torch.optim.AdamW(p, lr=0.1, foreach=True), 1),  # roots of all second moments at a time
    ],
)
def test_optimizer_temporaries_are_counted(optimizer, copies):
    model = nn.Sequential(nn.Linear(40, 30), nn.Linear(30, 20))
    nbytes = sum(p.nbytes for p in model.parameters())
    update = trace_memory(model, lambda m, n: m(torch.empty(n, 40, device="meta")).sum(), optimizer).update
    assert update == pytest.approx(copies * nbytes, abs=100)


class Small(nn.Module):
    """Convolutions, normalisation and pooling; a large layer at the end."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(
            nn.Conv2d(3, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU(inplace=True), nn.MaxPool2d(2), nn.Flatten()
        )
        self.head = nn.Linear(8 * 16 * 16, 300)

    def forward(self, x):
        return self.head(self.body(x))


def classifier_step(model, samples):
    device = next(model.parameters()).device
    scores = model(torch.zeros(samples, 3, 32, 32, device=device))
    return F.cross_entropy(scores, torch.zeros(samples, dtype=torch.long, device=device))


def language_model_step(model, samples):
    words = torch.zeros(samples, 16, dtype=torch.long, device=next(model.parameters()).device)
    return F.cross_entropy(model(words).flatten(0, 1), words.flatten())


def language_model():
    return gpt2(GPT2Size(hidden_size=32, num_layers=2, num_heads=2, vocab_size=64, seq_len=16, dropout=0.1))


@pytest.mark.parametrize("samples", [1, 3, 40])
@pytest.mark.parametrize(("make", "step"), [(Small, classifier_step), (language_model, language_model_step)])
def test_predicted_peak_matches_real_allocations(make, step, samples):
    """The batch sizes differ from the traced ones, and the profiler measures independently."""
    model = make()

    def run():
        step(model, samples).backward()

    run()
    for p in model.parameters():
        p.grad = None
    shape = trace_memory(model, step, None)
    predicted = max(
        peak_bytes_at_batch_size(shape.forward, samples), peak_bytes_at_batch_size(shape.backward_fresh, samples)
    )
    assert predicted == pytest.approx(measure_peak_bytes(run), rel=0.02)


def test_peak_location_depends_on_batch_size():
    """Small batches peak at the large layer's gradient, large ones at the first activation gradient."""
    (large_layer, few), (small, many) = trace_memory(Small(), classifier_step, None).backward_kept
    assert large_layer > 8 * 16 * 16 * 300 * 4 > small and few < many


def test_measured_peak_matches_hand_calculation():
    def run():
        kept = [torch.empty(1000)]
        kept.append(torch.empty(500))
        del kept[0]
        kept.append(torch.empty(200, dtype=torch.float64))

    assert measure_peak_bytes(run) == 6000
    assert measure_peak_bytes(lambda: None) == 0


@pytest.mark.parametrize(("address", "peak"), [(900, 200), (901, 100), (1000, 100), (1099, 100), (1100, 200)])
def test_block_whose_free_was_not_seen_counts_until_it_is_reused(address, peak):
    assert peak_live_bytes([(1000, 100), (address, 100)]) == peak


def test_tracker_ignores_preexisting_tensors():
    there = torch.empty(100, device="meta")
    footprint = AllocationTracker()
    with footprint:
        there.add_(1)
        half = there[:50]
        torch.add(half, 1, out=there[50:])
        made = there * 2
        made = made + 1
    assert (footprint.live_bytes, footprint.peak_bytes) == (400, 800)
    del made
    assert footprint.live_bytes == 0


@settings(max_examples=50, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 1000), st.integers(0, 50)), min_size=1, max_size=12), st.integers(1, 400))
def test_upper_envelope_equals_maximum_of_lines(lines, samples):
    envelope = upper_envelope([(float(fixed), float(each)) for fixed, each in lines])
    assert peak_bytes_at_batch_size(envelope, samples) == max(fixed + samples * each for fixed, each in lines)
    assert len(envelope) <= len(lines)
