"""The built-in training loop, with its evaluator and checkpointer."""
