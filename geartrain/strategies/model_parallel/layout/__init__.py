"""The arithmetic of parallel layouts, which training and cost models share. It does not import PyTorch."""
