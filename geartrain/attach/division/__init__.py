"""The split test among the workers of one launch, and the division of batches that follows from it."""
