"""Training runs: describe one, execute it, compare several, predict one, or check a strategy."""
