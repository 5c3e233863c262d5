"""What methods share: compression, replica groups, mixing matrices, asynchronous servers, closed forms, papers."""
