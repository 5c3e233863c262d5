"""Parameter sweeps: predict each strategy over one or two axes, and find crossover points."""
