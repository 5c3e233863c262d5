"""Runs programs written for torchrun as fixed jobs: `geartrain run --nodes`."""
