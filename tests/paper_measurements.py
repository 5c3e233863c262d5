"""Times papers' scale models on real processes, and updates their pages: `python -m tests.paper_measurements NAME ...`.

A paper takes about a minute, most of it asleep. It needs an idle machine that can emulate a network.
"""

import argparse

from pydantic import TypeAdapter

from geartrain.common.output_files import write_files_atomically
from geartrain.core.trace.run_files import pretty_json
from geartrain.papers.readme import paper_folder, paper_names
from geartrain.papers.shared.measurement import RECORD_FILE, SETTING_FILE, MeasuredSteps, read_setting
from geartrain.papers.shared.scale_model import measure
from tests.paper_records import LOCKS, write_pages

MEASURED_PAPERS = [name for name in paper_names() if (paper_folder(name) / SETTING_FILE).is_file()]


def record_measurement(name: str) -> None:
    steps = measure(read_setting(paper_folder(name)))
    record = TypeAdapter(MeasuredSteps).dump_python(steps, mode="json", exclude_defaults=True)
    write_files_atomically({paper_folder(name) / RECORD_FILE: pretty_json(record)})
    for label, runs in steps.measured.items():
        measured = ", ".join(f"{seconds:.3f}" for seconds in runs)
        print(f"{name}, {label}: {measured} s; simulated: {steps.simulated[label]:.3f} s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="+", choices=MEASURED_PAPERS)
    for name in parser.parse_args().names:
        record_measurement(name)
    LOCKS.mkdir(parents=True, exist_ok=True)
    write_pages()


if __name__ == "__main__":
    main()
