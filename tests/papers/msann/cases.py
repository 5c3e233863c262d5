"""What this paper adds to the tables of `tests/conformance/cases.py`."""

VARIANTS = {"msann": ["msann", "msann:depth=1,prolongation=grid,coarse_init=random"]}

CONVERGENCE_STEPS = {"msann": 300}
