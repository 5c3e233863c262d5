"""Recording the operators and memory allocations of PyTorch code."""
