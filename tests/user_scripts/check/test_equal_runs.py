"""Replayed, merged and resumed runs agree with the original, unless there is a bug. Then its line is named."""

from pathlib import Path

import pytest

import geartrain as gt

pytestmark = [pytest.mark.multi, pytest.mark.filterwarnings("ignore")]
SCRIPT = Path(__file__).with_name("ordinary_scripts.py")

CORRECT = [
    "augmentation", "attention", "resumable", "fsdp", "accumulation", "stream", "diffusion", "synthetic", "sliced",
    "global_batch", "checkpointed", "contrastive", "sync_batch_norm", "accelerate", "trainer",
    "lightning",
]  # fmt: skip
BUGS = {
    "augmentation summed": "gradient-mismatch",
    "augmentation clipped_locally": "gradient-mismatch",
    "assigned_weights summed": "gradient-mismatch",
    "pretrained initialized_again": "unused-weights",
    "diffusion divided_by_ranks": "gradient-mismatch",
    "attention not_multiplied": "gradient-mismatch",
    "contrastive gathered_without_gradient": "gradient-mismatch",
    "accumulation not_divided": "accumulation-mismatch",
    "accumulation divided_twice": "accumulation-mismatch",
    "accumulation mean_of_means": "accumulation-mismatch",
    "accumulation clipped_early": "accumulation-mismatch",
    "accumulation scheduled_early": "accumulation-mismatch",
    "accumulation averaged_early": "accumulation-mismatch",
    "micro_batches running_count": "accumulation-mismatch",
    "chunks uneven": "accumulation-mismatch",
    "accelerate divided_by_hand": "accumulation-mismatch",
    "resumable position": "resume-mismatch",
    "resumable weights": "resume-mismatch",
    "resumable optimizer": "resume-mismatch",
    "resumable scheduler": "resume-mismatch",
    "resumable average": "resume-mismatch",
    "resumable random_state": "resume-mismatch",
    "resumable wrong_key": "resume-mismatch",
}
IN_CI = {
    *CORRECT[:5],
    *("accumulation not_divided", "accumulation averaged_early"),
    "resumable position",
    *("micro_batches running_count", "micro_batches normalized", "micro_batches padding_counted"),
}


def with_tiers(commands):
    return [pytest.param(text, marks=pytest.mark.extended if text in IN_CI else pytest.mark.slow) for text in commands]


def check(command, **options):
    resumes = command.startswith(("resumable", "trainer"))
    return gt.check_script(SCRIPT, command.split(), resume_args="--resume" if resumes else (), **options)


@pytest.mark.parametrize("name", with_tiers(CORRECT))
def test_correct_script_equals_its_replay(name):
    report = check(name)
    assert not report.errors, report
    assert report.check("gradient-mismatch").status == "passed", report
    accumulates = name in ("accumulation", "accelerate", "trainer", "lightning")
    assert report.check("accumulation-mismatch").status == ("passed" if accumulates else "skipped"), report
    if name in ("resumable", "trainer"):
        assert report.check("resume-mismatch").status == "passed", report
    assert not list(Path().iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(("command", "status"), [("numpy_seed same", "failed"), ("numpy_seed", "passed")])
def test_numpy_draws_of_a_loader_without_workers_are_compared(command, status):
    report = check(command)
    assert report.check("repeated-draws").status == status, report
    assert not report.errors, report


MERGED_BATCH_STATUS = {
    "micro_batches normalized": "passed",
    "micro_batches padded": "passed",
    "chunks": "passed",
    "micro_batches padding_counted": "skipped",
    "micro_batches fixed_size": "skipped",
    "micro_batches in_batch_negatives": "failed",
    "micro_batches selected": "failed",
}


@pytest.mark.parametrize("command", with_tiers(MERGED_BATCH_STATUS))
def test_merged_batch_gives_no_error_for_a_reasonable_loss(command):
    report = check(command, workers=1)
    assert report.check("accumulation-mismatch").status == MERGED_BATCH_STATUS[command], report
    assert not report.errors, report


@pytest.mark.parametrize("command", with_tiers(BUGS))
def test_bug_is_an_error_on_the_line_to_edit(command):
    rule = BUGS[command]
    report = check(command, workers=2 if rule == "gradient-mismatch" else 1)
    findings = report.warnings if "random_state" in command else report.errors  # only dropout masks repeat
    marks = [finding.source_line.partition("# BUG")[2].split() for finding in findings if finding.rule == rule]
    assert marks and command.split()[1] in marks[0], report


@pytest.mark.slow
def test_metric_that_one_rank_logs_is_shown_with_the_hang():
    report = check("lightning logged_on_rank_0", workers=2)
    assert "# BUG logged_on_rank_0" in report.error, report
