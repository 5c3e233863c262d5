"""How the scripts here say what they came to."""

import sys


def tell(*words: object) -> None:
    """Print a line at one go, so that those of other processes do not come into it."""
    sys.stdout.write(" ".join(["value", *map(str, words)]) + "\n")
    sys.stdout.flush()
