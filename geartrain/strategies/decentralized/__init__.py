"""Strategies in which workers exchange models or gradients only with their neighbors in a graph."""
