"""A pool of machines: a launcher offers a command and its files, and the machines that have joined run it."""
