"""Observes the recipe fingerprint of a task or of a user's loop; see `common/recipe.py`.

It consists of values, never of source code, and leaves out devices, precisions, paths and micro-batch sizes.
"""
