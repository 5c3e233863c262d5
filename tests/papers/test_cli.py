"""Tests `geartrain reproduce`, with a recorded result in place of its experiment."""

import copy
import json
import re
import subprocess
import sys
from dataclasses import replace
from importlib import import_module

import pytest

import geartrain as gt
from geartrain.common.errors import UnknownNameError
from geartrain.papers.catalog import find_paper, recorded_result
from tests.cli.calls import run_cli


@pytest.fixture
def lengths(monkeypatch):
    """Make `stanza` return its recorded findings, and return the lengths that it is run with."""
    (recorded,) = (result for result in gt.recorded_papers().results if result.name == "stanza")
    seen = []

    def run(lab):
        seen.append(lab.length)
        return recorded.findings

    monkeypatch.setattr(import_module("geartrain.papers.stanza.experiment"), "run", run)
    return seen


def test_prints_the_row_first_and_writes_a_figure_each_time(lengths, workdir, capsys):
    for _ in range(2):
        code, out, _ = run_cli(capsys, "reproduce", "stanza")
        assert code == 0 and re.findall(r"([\d.]+)x", out.splitlines()[0]) == ["21", "13.9", "7.6"]
    assert lengths == ["default", "default"]
    folder = workdir / "runs" / "reproduce-stanza"
    assert json.loads((folder / "reproduction.json").read_text()).items() >= recorded_result("stanza").row().items()
    assert (folder / "figure.svg").read_text().startswith("<svg")
    assert (folder / "figure.pdf").read_bytes().startswith(b"%PDF")


@pytest.mark.extended
def test_a_used_folder_is_refused_before_the_experiment_runs(lengths, workdir, capsys):
    codes = [run_cli(capsys, "reproduce", "stanza", "--out", "mine", *flags)[0] for flags in ([], [], ["--overwrite"])]
    assert codes == [0, 2, 0] and len(lengths) == 2


@pytest.mark.parametrize("args", ["", "stanzza", "stanza --list", "--list --device cpu"])
def test_invalid_requests_run_and_write_nothing(args, lengths, workdir, capsys):
    assert run_cli(capsys, "reproduce", *args.split())[0] == 2
    assert not lengths and not list(workdir.iterdir())


def test_an_unknown_device_is_refused_before_the_experiment_runs(lengths, workdir, capsys):
    assert run_cli(capsys, "reproduce", "stanza", "--device", "a100")[0] == 2
    assert not lengths


def test_papers_are_found_by_their_strategies():
    assert [find_paper(name) for name in ("gear", "ABS_SGD", "dear")] == ["gear-training", "abs-sgd", "dear"]


@pytest.mark.parametrize(
    ("name", "suggested"),
    [
        ("diloco", []),
        ("powersgd", []),
        ("stanze", ["stanza"]),
        ("hogwild", ["dpsgd-hybrid"]),
        ("fsdp", ["dl-systems-survey"]),
        ("ddp", ["ps-p2p-ring"]),
        ("top_k", ["comm-survey"]),
    ],
)
def test_other_names_suggest_only_related_papers(name, suggested):
    with pytest.raises(UnknownNameError) as caught:
        find_paper(name)
    error = copy.copy(caught.value)  # rebuilds it as pickling does
    assert [paper for paper in error.known if paper in str(error)] == suggested


@pytest.mark.extended
def test_papers_are_found_by_their_arxiv_numbers():
    for name in ("2007.05105", "arXiv:2007.05105v2", "https://arxiv.org/pdf/2007.05105.pdf"):
        assert find_paper(name) == "adascale"
    with pytest.raises(UnknownNameError):
        find_paper("2007.0510")


def test_a_headline_needs_a_baseline():
    with pytest.raises(ValueError, match="baseline"):
        replace(recorded_result("stanza").findings, baseline=None)


def test_list_has_42_rows_and_needs_no_pytorch():
    program = "import sys; sys.modules['torch'] = None; from geartrain.cli.main import main; main(sys.argv[1:])"
    done = subprocess.run([sys.executable, "-c", program, "reproduce", "--list", "--json"], capture_output=True)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == gt.recorded_papers().records()
    assert len(json.loads(done.stdout)) == 42
