"""Validate predictions against emulated runs, real runs and published results."""
