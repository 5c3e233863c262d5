"""Reports where the ranks of a quiet run are, and aborts it at its timeout."""
