"""The step graph of a parallel layout: one builder, scheduler and memory model for every kind of parallelism."""
