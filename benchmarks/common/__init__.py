"""Tasks, tuning, timing and output code that the benchmarks share."""
