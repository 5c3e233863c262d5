"""Building blocks for strategies: collectives, compression, averaging, servers and parallelism."""
