"""Tools that answer questions about training runs: predict, sweep, plan, compare, calibrate and report."""
