"""Cost models of collectives and point-to-point messages."""
