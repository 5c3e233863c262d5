"""Cluster calibration: benchmark devices and links, and fit a cluster description to the results."""
