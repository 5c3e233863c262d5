"""Experiments that test the claim of one paper each."""
