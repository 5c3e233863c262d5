"""`tests.paper_records` regenerates the records that are out of date."""

import pytest
from filelock import FileLock

from geartrain.papers import catalog
from geartrain.papers.catalog import recorded_fingerprint, recorded_result
from tests import paper_records

NAMES = ["dasgd", "dear", "stanza"]  # Only the first trains.
CURRENT = {"loss": 1.0}
EARLIER = {"loss": 2.0}


class Records:
    """Keeps copies of the records in a folder, and replaces the experiments by their recorded results."""

    def __init__(self, folder):
        self.folder = folder
        self.results = {name: recorded_result(name) for name in NAMES}
        self.errors = {}
        self.runs = []

    def path(self, name):
        return self.folder / f"{name}.json"

    def write(self, **fingerprints):
        for name in NAMES:
            self.path(name).write_bytes(paper_records.encode(self.results[name], fingerprints.get(name, EARLIER)))

    def run_experiment(self, name, lab):
        self.runs.append(name)
        if name in self.errors:
            raise self.errors.pop(name)
        return self.results[name]

    def regenerate(self, force=False):
        return paper_records.regenerate_all(NAMES, self.folder, force=force)


@pytest.fixture
def records(tmp_path, monkeypatch):
    records = Records(tmp_path)
    records.write()
    monkeypatch.setattr(catalog, "record_path", records.path)
    monkeypatch.setattr(paper_records, "record_path", records.path)
    monkeypatch.setattr(paper_records, "LOCKS", tmp_path)
    monkeypatch.setattr(paper_records, "run_experiment", records.run_experiment)
    monkeypatch.setattr(paper_records, "run_short_form", lambda name: (None, CURRENT))
    return records


def test_only_missing_and_changed_records_are_regenerated_and_the_cheapest_first(records):
    records.write(dear=CURRENT)
    records.path("stanza").unlink()
    assert records.regenerate() == []
    assert records.runs == ["stanza", "dasgd"]
    assert [recorded_fingerprint(name) for name in NAMES] == [CURRENT] * 3
    records.regenerate(force=True)
    assert records.runs[2:] == ["dear", "stanza", "dasgd"]


def test_a_failure_stops_no_other_paper_and_keeps_its_old_record(records):
    records.errors["dear"] = RuntimeError()
    assert records.regenerate() == ["dear"]
    assert [recorded_fingerprint(name) for name in NAMES] == [CURRENT, EARLIER, CURRENT]


def test_an_interruption_keeps_the_finished_records(records):
    records.errors["stanza"] = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        records.regenerate()
    records.regenerate()
    assert records.runs == ["dear", "stanza", "stanza", "dasgd"]


def test_a_paper_that_another_process_has_is_left_to_it(records):
    with FileLock(records.folder / "stanza.lock"):
        assert records.regenerate() == []
    assert records.runs == ["dear", "dasgd"]
