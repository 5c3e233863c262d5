"""Codecs for gradients and for changes in weights, one per module. `base` defines the interface."""
