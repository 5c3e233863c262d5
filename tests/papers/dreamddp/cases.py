"""What this paper adds to the tables of `tests/conformance/cases.py`."""

VARIANTS = {
    "dreamddp": [
        "dreamddp:period=2",
        "dreamddp:period=3,schedule=searched",
        "dreamddp:period=3,schedule=even",
        "dreamddp:period=2,order=average_first",
        "dreamddp:period=2,warmup=1,codec=int8,error_feedback=true",
    ],
}
