"""Built-in training tasks (model, data and loss). Register new ones in `registry.TASKS`."""
