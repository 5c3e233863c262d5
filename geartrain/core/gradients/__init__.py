"""The backward pass, and the buckets in which its gradients are exchanged."""
