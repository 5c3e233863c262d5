"""Activation checkpointing: blocks are recomputed in backward instead of saving their activations."""
