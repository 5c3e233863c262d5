"""One file for each command. They import PyTorch only when they run, so that `--help` is fast."""
