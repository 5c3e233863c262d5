"""What this paper adds to the tables of `tests/conformance/cases.py`."""

VARIANTS = {
    "kaldi_ng_sgd": [
        "kaldi_ng_sgd:period=2",
        "kaldi_ng_sgd:period=3,natural_gradient=false",
    ],
}
