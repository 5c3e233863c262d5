"""Data-parallel strategies that exchange uncompressed gradients in every step."""
