"""Compares strategies and chooses among them: `compare`, the search, `auto` and the layout search."""
