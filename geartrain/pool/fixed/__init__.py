"""Fixed jobs, which have N ranks as under torchrun. The pool is their launcher, and restarts them after a loss."""
