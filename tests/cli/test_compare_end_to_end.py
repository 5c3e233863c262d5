"""End-to-end tests of `geartrain compare`, without mocks."""

import gzip
import json

import pytest

from geartrain.cli.main import main
from geartrain.reports.charts import BEST_RUN_LABEL_PREFIX
from tests.printed_text import unwrapped
from tests.reports.html_helpers import ParsedHtml

STRATEGIES = "parameter_server,peer_to_peer:kind=broadcast,ddp:exchange=ring"


def run_compare_json(capsys, *args):
    with pytest.raises(SystemExit) as system_exit:
        main(["compare", "--json", *args])
    out = capsys.readouterr().out
    assert not system_exit.value.code
    return json.loads(out)["runs"]


@pytest.mark.extended
def test_simulated_task_matches_analytical_model_and_writes_files(capsys, tmp_path):
    flags = ["--task", "digits", "--cluster", "ethernet-10g", "--workers", "2", "--steps", "3", "--out", str(tmp_path)]
    found = run_compare_json(capsys, *flags, "--strategies", STRATEGIES)
    assert len({cell["final_loss"] for cell in found}) == 1  # two workers: the order of summation cannot differ
    for cell in found:
        assert cell["step_time"] == pytest.approx(cell["analytical_step_time"], rel=0.01)
        parts = cell["compute"] + cell["exposed_communication"] + cell["wait"]
        assert parts == pytest.approx(cell["step_time"], rel=1e-9)
        trace = json.loads(gzip.decompress((tmp_path / cell["out"] / "trace.json.gz").read_bytes()))
        assert {event["pid"] for event in trace["traceEvents"]} >= {0, 1}


def test_workload_has_times_and_no_losses(capsys):
    found = run_compare_json(capsys, "--workload", "resnet50", "--workers", "2", "--strategies", "ddp", "--steps", "2")
    assert found[0]["final_loss"] is None and found[0]["metric"] is None
    assert found[0]["bytes_sent_per_rank"] == 4 * 25_557_032


@pytest.mark.extended
@pytest.mark.multi
def test_real_and_simulated_results_match(capsys):
    flags = ["--task", "digits", "--workers", "2", "--strategies", "ddp", "--steps", "3"]
    real = run_compare_json(capsys, *flags, "--engine", "real")[0]
    simulated = run_compare_json(capsys, *flags, "--engine", "simulated", "--compute", "roofline")[0]
    same = ("final_loss", "metric", "bytes_sent_per_rank", "messages_per_rank", "steps")
    assert {key: real[key] for key in same} == {key: simulated[key] for key in same}


@pytest.mark.extended
def test_terminal_and_pages_give_the_same_verdict(capsys, tmp_path):
    """DiLoCo sends nothing in these four steps, so it has the shortest step without being the fastest."""
    command = "compare --workload resnet50 --cluster ethernet-1g --workers 2 --strategies ddp,parameter_server,diloco"

    def run(*args):
        with pytest.raises(SystemExit, match=r"^0$"):
            main([str(arg) for arg in args])
        return capsys.readouterr().out

    def text_of(page):
        return " ".join("".join(ParsedHtml(page.read_text()).texts).split())

    folder = tmp_path / "runs"
    terminal = unwrapped(run(*command.split(), "--steps", 4, "--jobs", 1, "--out", folder))
    first_page = text_of(folder / "report.html")
    run("report", folder, "--out", tmp_path / "again.html")
    printed = json.loads(run("compare", "--resume", folder, "--json"))

    (verdict,) = printed["verdicts"]
    assert (verdict["outcome"], verdict["winner"]) == ("not checked", None)
    assert (verdict["scope"]["ranked"], verdict["scope"]["unranked"]) == (["ddp", "parameter_server"], ["diloco"])
    assert min(printed["runs"], key=lambda row: row["step_time"])["strategy"] == "diloco"
    (warning,) = verdict["warnings"]
    assert (warning["kind"], warning["subject"]) == ("period_not_timed", "diloco")
    lines = verdict["text"]
    assert terminal.startswith(lines["headline"])
    for text in (terminal, first_page, text_of(tmp_path / "again.html")):
        assert all(line in text for line in (lines["headline"], *lines["reasons"], *lines["warnings"]))
        assert "diloco is fastest" not in text and BEST_RUN_LABEL_PREFIX not in text
