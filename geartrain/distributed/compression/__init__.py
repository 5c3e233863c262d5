"""Gradient compression codecs, one per module. `base` defines the interface."""
