"""The simulated engine, which runs ranks under a virtual clock on a model of the network's links."""

import torch

from geartrain.simulator.simulated.torch_version import check_torch_version

# Checked on import, because the modules of this package import private PyTorch APIs.
check_torch_version(torch.__version__)
