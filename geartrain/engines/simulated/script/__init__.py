"""Ranks as forked processes on the kernel's virtual clock: what a script's rank sees is a process, because it is one.

`memory` holds the tensors that ranks exchange, `link` is a rank's end of the line to the kernel, `agent` the kernel's
end, `group` and `store` are what `torch.distributed` finds in a rank, `start` forks and ends the processes.
"""
