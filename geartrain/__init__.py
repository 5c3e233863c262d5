"""geartrain: one training strategy, written once, on any cluster: real, emulated or simulated.

The public names are listed in `__init__.pyi` and imported on first use, so `import geartrain` does not load PyTorch.
"""

import lazy_loader

__version__ = "0.1.0"

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
