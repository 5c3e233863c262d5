import gzip
import json
import re
from base64 import b64encode
from hashlib import sha256

import pytest

from geartrain.cli.main import main
from geartrain.common.errors import TaskError
from geartrain.core.trace.run_files import CHECKSUM_KEY, checksummed_json
from geartrain.reports.loader import read_runs
from geartrain.reports.page import report_html, report_title, write_report
from tests.reports.html_helpers import ParsedHtml
from tests.reports.run_folders import make_record, write_grid, write_run
from tests.reports.test_verdict import FAILED, FAST, SLOW

HOSTILE_TEXT = 'x:note=<img src=x onerror="alert(1)">\'&</script>'


@pytest.fixture(scope="module")
def grid(tmp_path_factory):
    return write_grid(tmp_path_factory.mktemp("grid"), strategies=("ddp", HOSTILE_TEXT), failed=("ring",))


@pytest.fixture(scope="module")
def html(grid):
    return report_html(read_runs([grid]))


def test_page_is_well_formed_and_self_contained(html):
    page = ParsedHtml(html)
    assert page.stack == []
    headings = [data for data in page.texts if data in ("Result", "All runs", "Comparison", "Run details")]
    assert headings == ["Result", "All runs", "Comparison", "Run details"]
    for _, attributes in page.tags:
        assert not {"src", "href", "srcset", "xlink:href"} & set(attributes)
    assert "@import" not in html and not re.search(r"url\((?!#)", html)
    assert not re.search(r"https?://", html)


def test_strategy_names_are_escaped(html):
    page = ParsedHtml(html)
    assert "<img" not in html
    assert HOSTILE_TEXT in "".join(page.texts)
    assert sum(tag == "script" for tag, _ in page.tags) == html.count("<script")


def inject_markup(value, key=None):
    """Append hostile markup to every string in a JSON value, except for trace event types and the command."""
    if isinstance(value, dict):
        return {name: inject_markup(item, name) for name, item in value.items()}
    if isinstance(value, list):
        return [inject_markup(item, key) for item in value]
    return value + HOSTILE_TEXT if isinstance(value, str) and key not in ("ph", "cat", "command") else value


def test_every_string_in_a_run_folder_is_escaped(tmp_path):
    folder = write_run(tmp_path / "run", make_record(3, background=True, server=True), analytical_step_time=0.007)
    run = json.loads((folder / "run.json").read_text())
    run["traffic"]["link_bytes"] = {
        name + HOSTILE_TEXT: nbytes for name, nbytes in run["traffic"]["link_bytes"].items()
    }
    run["versions"] = {name + HOSTILE_TEXT: version for name, version in run["versions"].items()}
    run["setup"]["config"][HOSTILE_TEXT] = {HOSTILE_TEXT: HOSTILE_TEXT}
    del run[CHECKSUM_KEY]
    run["notes"] = run["warnings"] = [""]
    run["memory"]["shortage"] = ""
    (folder / "run.json").write_bytes(checksummed_json(inject_markup(run)))  # an attacker can write a valid checksum
    steps = [json.dumps(inject_markup(json.loads(line))) for line in (folder / "steps.jsonl").read_text().splitlines()]
    (folder / "steps.jsonl").write_text("\n".join(steps))
    trace = json.loads(gzip.decompress((folder / "trace.json.gz").read_bytes()))
    (folder / "trace.json.gz").write_bytes(gzip.compress(json.dumps(inject_markup(trace)).encode()))
    html = report_html(read_runs([folder]))
    page = ParsedHtml(html)
    assert "<img" not in html and page.stack == []
    assert "".join(page.texts).count(HOSTILE_TEXT) > 20
    assert not any(name.startswith("on") for _, attributes in page.tags for name in attributes)


def test_security_policy_allows_only_the_page_script(html):
    script = re.findall(r"<script>(.*?)</script>", html, re.S)
    assert len(script) == 1
    checksum = b64encode(sha256(script[0].encode()).digest()).decode()
    assert f"default-src 'none'; style-src 'unsafe-inline'; script-src 'sha256-{checksum}'\">" in html


def test_missing_figures_are_explained(html, tmp_path):
    page = "".join(ParsedHtml(html).texts)
    for title in ("loss vs. time", "Throughput vs. workers", "Timeline of steps 1 to 3", "Wait time between ranks"):
        assert title in page
    single_rank = write_run(tmp_path / "lonely", make_record(1, delay=0.0))
    (single_rank / "trace.json.gz").unlink()
    page = "".join(ParsedHtml(report_html(read_runs([single_rank]))).texts)
    assert "The folder has no readable trace." in page
    assert "No rank waited for another one." in page


def test_page_has_failures_and_the_error_of_the_analytical_models():
    text = "".join(ParsedHtml(report_html([FAST, SLOW, FAILED])).texts)
    assert FAILED.error in text and "+200.0%" in text


def test_title_names_task_cluster_and_engine():
    assert report_title([FAST.with_timing(virtual=True)]) == "digits on ethernet-1g, simulated engine (virtual time)"


def test_report_is_deterministic(grid, html):
    assert html == report_html(read_runs([grid]))


@pytest.mark.extended
def test_report_of_64_ranks_is_under_3_mb(tmp_path):
    for i in range(4):
        write_run(tmp_path / str(i), make_record(64, background=True), strategy=f"s{i}")
    assert len(report_html(read_runs([tmp_path]))) < 3e6


def test_write_report_chooses_the_output_path(grid, tmp_path, monkeypatch):
    monkeypatch.setattr("geartrain.reports.page.report_html", lambda *_: "")
    monkeypatch.chdir(tmp_path)
    assert write_report(grid) == grid / "report.html"
    assert write_report([grid, grid / "ddp--2"]).resolve() == tmp_path / "report.html"
    assert write_report(grid, tmp_path / "new" / "page.html").is_file()
    assert write_report(grid, tmp_path / "new") == tmp_path / "new" / "report.html"
    with pytest.raises(TaskError, match="no folder to report on"):
        write_report([])


def test_report_command_prints_the_path_or_an_error(grid, tmp_path, capsys):
    target = tmp_path / "page.html"
    with pytest.raises(SystemExit) as exit_info:
        main(["report", str(grid / "ddp--2"), "--out", str(target)])
    assert exit_info.value.code == 0
    assert capsys.readouterr().out.strip() == str(target)
    with pytest.raises(SystemExit) as exit_info:
        main(["report", str(tmp_path / "nothing")])
    assert exit_info.value.code == 2
    assert "there is no run in" in capsys.readouterr().err.replace("\n", " ")


def test_trace_is_valid_for_perfetto(tmp_path):
    """Perfetto needs named processes and threads, and events that nest or follow each other within a thread."""
    folder = write_run(tmp_path, make_record(3, background=True, server=True))
    trace = json.loads(gzip.decompress((folder / "trace.json.gz").read_bytes()))
    assert trace["displayTimeUnit"] in ("ms", "ns")
    named, threads = set(), {}
    for event in trace["traceEvents"]:
        assert isinstance(event["pid"], int) and isinstance(event["tid"], int) and isinstance(event["args"], dict)
        if event["ph"] == "M":
            assert event["name"] in {"process_name", "process_sort_index", "thread_name", "thread_sort_index"}
            named.add((event["name"], event["pid"], event["tid"]))
            continue
        assert event["ph"] == "X"
        assert event["ts"] >= 0 and event["dur"] >= 0
        assert event["name"] and isinstance(event["name"], str)
        threads.setdefault((event["pid"], event["tid"]), []).append((event["ts"], -event["dur"]))
    assert {pid for pid, _ in threads} == {0, 1, 2}
    for (pid, tid), slices in threads.items():
        assert ("process_name", pid, 0) in named and ("thread_name", pid, tid) in named
        assert_nested(sorted(slices))


def assert_nested(slices):
    open_until = []
    for begin, minus_length in slices:
        end = begin - minus_length
        while open_until and open_until[-1] <= begin + 1e-3:
            open_until.pop()
        assert not open_until or end <= open_until[-1] + 1e-3
        open_until.append(end)
