"""Published results, and the experiments that hold our results against them."""
