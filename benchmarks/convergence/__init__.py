"""Simulated time to a target loss, against the best exact configuration."""
