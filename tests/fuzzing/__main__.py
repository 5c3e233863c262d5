"""Run thousands of mutated commands and report each distinct failure once."""

import argparse
import random
import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path

from tests.fuzzing.commands import CASES, CPU_TIME_LIMIT, run


def fuzz_case(name, count, first=0):
    """Fuzz one case, group failures by source location and return their total."""
    found, codes, slowest = Counter(), Counter(), (0.0, None)
    with tempfile.TemporaryDirectory() as folder:
        for seed in range(first, first + count):
            begin = time.process_time()
            try:
                _, code, _ = run(CASES[name], random.Random(f"{name}/{seed}"), Path(folder))
                codes[code] += 1
                if code not in (0, 1, 2):
                    found[f"exit code {code}"] += 1
            except BaseException as error:
                if isinstance(error, KeyboardInterrupt):
                    raise
                frames = [f for f in traceback.extract_tb(error.__traceback__) if "/geartrain/" in f.filename]
                place = f"{Path(frames[-1].filename).name}:{frames[-1].lineno} {frames[-1].name}" if frames else "?"
                if not found[f"{type(error).__name__} at {place}"]:
                    print(f"  {name} seed {seed}: {type(error).__name__} at {place}: {str(error)[:200]!r}", flush=True)
                found[f"{type(error).__name__} at {place}"] += 1
            slowest = max(slowest, (time.process_time() - begin, seed), key=lambda pair: pair[0])
    print(
        f"{name}: {count} inputs, exit codes {dict(codes)}, {sum(found.values())} faults; slowest {slowest}", flush=True
    )
    return sum(found.values())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.fuzzing", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"of {', '.join(CASES)}; all if none is given")
    parser.add_argument("--count", type=int, default=100, help="inputs of each case (default: 100)")
    parser.add_argument("--first", type=int, default=0, help="seed of the first one (default: 0)")
    parser.epilog = f"A fault is an exception, an exit code above 2, or more than {CPU_TIME_LIMIT:g} s of computing."
    given = parser.parse_args()
    if unknown := set(given.cases) - set(CASES):
        parser.error(f"no case is called {', '.join(sorted(unknown))}")
    sys.exit(min(1, sum(fuzz_case(name, given.count, given.first) for name in given.cases or CASES)))
