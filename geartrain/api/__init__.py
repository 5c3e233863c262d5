"""The Python API: `geartrain.Run`, `compare`, `predict` and so on. The CLI calls the same functions."""
