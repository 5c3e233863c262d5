"""The options, setup and execution of one training run."""
