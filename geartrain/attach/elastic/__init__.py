"""The parts of a user's loop that only a node of an elastic job needs. `ElasticSteps` puts them together."""
