"""`make demo`. It only types the commands that a user would, kills a node, and keeps time."""
