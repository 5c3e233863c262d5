"""Tests of the peak memory of workers and servers against hand calculations."""

from dataclasses import replace

import pytest

from geartrain.simulator.memory import peak_bytes_at_batch_size, server_memory, total_bytes, worker_memory
from geartrain.simulator.workload.spec import Layer, ParameterSpec, StepMemory, Workload

# 1,000 bytes of parameters and 2,000 of state. Forward has two candidate peaks.
SHAPE = StepMemory(
    buffers=10,
    forward=((500.0, 10.0), (0.0, 100.0)),
    backward_fresh=((900.0, 80.0),),
    backward_kept=((0.0, 80.0),),
    update=400,
)
WORKLOAD = Workload(
    name="made",
    source="by hand",
    layers=(Layer(name="one", parameters=(ParameterSpec("weight", (250,), 0),), activation=70.0),),
    optimizer_state=2.0,
    memory=SHAPE,
)
RESIDENT_BYTES = 1000 + 2000 + 10


def test_peak_is_maximum_over_lines():
    assert peak_bytes_at_batch_size(SHAPE.forward, 1) == 510
    assert peak_bytes_at_batch_size(SHAPE.forward, 100) == 10_000
    assert peak_bytes_at_batch_size((), 5) == 0


@pytest.mark.parametrize(
    ("samples", "gradients", "kinds"),
    [
        # One sample. Fresh: forward 510, backward 980, end 1,000 + 400. Kept: 1,000 more in all but the end.
        (1, "fresh", {"gradients": 1000, "activations": 0, "temporaries": 400}),
        (1, "kept", {"gradients": 1000, "activations": 510}),
        (1, "moved", {"gradients": 1000, "activations": 980}),
        # Six: forward 600, backward 1,380 or 480.
        (6, "fresh", {"gradients": 1000, "activations": 0, "temporaries": 400}),
        (6, "kept", {"gradients": 1000, "activations": 600}),
        (6, "moved", {"gradients": 1000, "activations": 1380}),
        # Ten: forward 1,000, backward 1,700 or 800.
        (10, "fresh", {"gradients": 0, "activations": 1700}),
        # A hundred: forward 10,000, backward 8,900.
        (100, "moved", {"gradients": 1000, "activations": 10_000}),
    ],
)
def test_worker_memory_reports_largest_phase(samples, gradients, kinds):
    found = worker_memory(WORKLOAD, samples, gradients=gradients)
    assert found == {"parameters": 1000, "optimizer": 2000, "buffers": 10, **kinds}
    assert total_bytes(found) == RESIDENT_BYTES + sum(kinds.values())


def test_temporaries_count_only_in_their_phase():
    assert (
        worker_memory(WORKLOAD, 10, backward_temporaries=300)["temporaries"] == 300
    )  # 1,100 in backward, 1,000 in forward
    assert "temporaries" not in worker_memory(WORKLOAD, 10, backward_temporaries=100)  # the forward peak is higher
    late = worker_memory(WORKLOAD, 1, post_backward_temporaries=5000)
    assert (late["temporaries"], late["activations"]) == (5000, 0)


def test_optimizer_memory_scales_with_shard_fraction():
    found = worker_memory(WORKLOAD, 1, gradients="fresh", optimizer=0.25, received=7, nothing=0)
    # The end: 1,000 of gradients and 400/4 of temporaries; backward: 980.
    assert found == {
        "parameters": 1000, "optimizer": 500, "buffers": 10, "gradients": 1000, "activations": 0, "temporaries": 100,
        "received": 7,
    }  # fmt: skip
    assert "temporaries" not in worker_memory(WORKLOAD, 1, gradients="fresh", optimizer=0.0)


def test_untraced_workload_uses_saved_activations():
    found = worker_memory(replace(WORKLOAD, memory=None), 3, residual=1000)
    assert found == {
        "parameters": 1000, "gradients": 1000, "optimizer": 2000, "activations": 210, "residual": 1000,
    }  # fmt: skip


def test_server_peak_is_serving_or_startup_memory():
    """A server holds its shard, two workers' gradients, optimizer state and update temporaries."""
    found = server_memory(WORKLOAD, 1000, gradients=2000, state=2000)
    assert found == {"parameters": 1000, "gradients": 2000, "optimizer": 2000, "temporaries": 400}
    # With a tenth it holds 600 bytes, and it began with the model and a flat copy.
    assert server_memory(WORKLOAD, 100, gradients=200, state=200) == {"parameters": 2000}
