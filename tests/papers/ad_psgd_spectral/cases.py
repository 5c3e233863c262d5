"""What this paper adds to the tables of `tests/conformance/cases.py`."""

VARIANTS = {
    "adpsgd": [
        "adpsgd",
        "adpsgd:graph=ring,averages_per_step=1",
        "adpsgd:hierarchical=true",
    ],
}
