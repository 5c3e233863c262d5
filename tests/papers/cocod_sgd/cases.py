"""What this paper adds to the tables of `tests/conformance/cases.py`."""

VARIANTS = {
    "cocod_sgd": ["cocod_sgd:period=2", "cocod_sgd:period=1"],
    "pipe_sgd": ["pipe_sgd", "pipe_sgd:codec=int8,block_size=4,error_feedback=true,bucket_size=64B"],
}

CONVERGENCE_STEPS = {"pipe_sgd": 300}
