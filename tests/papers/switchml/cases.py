"""What this paper adds to the tables of `tests/conformance/cases.py`."""

VARIANTS = {
    "switchml": [
        "switchml",
        "switchml:payload=8B,slots=3,burst=2,bucket_size=64B",
        "switchml:payload=16B,slots=2,burst=1,overlap=false",
    ],
}

EXEMPTIONS = {
    "switchml": {"one_process": "sums are of 32-bit integers, too coarse for its bound in float64; tested apart"}
}

REAL_VARIANTS = [
    "switchml:payload=16B,slots=4,timeout=30.0",  # a shorter timeout would retransmit on a busy host
]
