"""Code shared by the strategies that train sparse linear models: compiled SGD loops and their worker."""
