"""Benchmarks that regenerate the tables and figures in the documentation. Run `python -m benchmarks`."""
