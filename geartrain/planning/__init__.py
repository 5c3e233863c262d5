"""The planner: chooses batch size, workers, servers, strategy and options, and explains each choice."""
