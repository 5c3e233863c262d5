"""Strategies inside the training loops of other libraries, one module for each, behind an extra of the package."""
