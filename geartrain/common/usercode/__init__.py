"""Loading and running Python code supplied by the user."""
