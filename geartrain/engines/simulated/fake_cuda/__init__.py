"""A GPU that is not there: a script written for CUDA runs on a machine without it.

PyTorch's core takes a rank's "cuda" tensors for those of an accelerator whose kernels are the CPU's (`kernels`). What
`torch.cuda` says of devices, streams and memory comes from the cluster file and the rank's virtual time (`driver`).
`install` is called once in a process, before the script runs, and cannot be undone.
"""

from geartrain.engines.simulated.fake_cuda.devices import Devices as Devices
from geartrain.engines.simulated.fake_cuda.install import Report as Report
from geartrain.engines.simulated.fake_cuda.install import as_host as as_host
from geartrain.engines.simulated.fake_cuda.install import install as install
