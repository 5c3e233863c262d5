"""Simulates an unmodified script by running each rank in a forked process under the virtual clock.

`shared_memory` holds the tensors that ranks exchange. `client` is a rank's end of its connection to the scheduler, and
`proxy` is the scheduler's end. `group` and `store` implement `torch.distributed` inside a rank. `processes` forks and
terminates the ranks.
"""
