"""Silent bugs from public reports are found with default options, and their repairs raise no alarm.

Each file in `public_reports` holds both scripts. A line that starts with "-" is only in the one with the bug, and a
line with "+" only in the repaired one. A finding may show a line with "-" or "!".
"""

from pathlib import Path

import pytest

import geartrain as gt

pytestmark = [pytest.mark.multi, pytest.mark.filterwarnings("ignore")]
FOLDER = Path(__file__).with_name("public_reports")

ERRORS = {
    "accelerate_early_zero_grad": "discarded-gradient",
    "accelerate_fast_schedule": "optimizer-settings",
    "accelerate_sharded_twice": "missing-data",
    "best_weights_alias": "unused-weights",
    "broadcast_loss": "loss-inputs",
    "eval_mode_kept": "eval-mode",
    "evaluation_in_training_mode": "eval-mode",
    "functional_dropout": "eval-mode",
    "gathered_loss_scale": "gradient-mismatch",
    "head_bypasses_ddp": "replicas-differ",
    "late_clipping": "discarded-gradient",
    "layers_in_list": "not-updated",
    "lightning_schedule_per_epoch": "optimizer-settings",
    "local_codebook": "lost-update",
    "nothing_loaded": "unused-weights",
    "optimizer_of_unsharded": "not-updated",
    "plateau_on_local_loss": "optimizer-settings",
    "reentrant_checkpoint": "not-updated",
    "same_noise_on_ranks": "repeated-draws",
    "same_order_every_epoch": "no-reshuffle",
    "scaled_clipping": "loss-scale",
    "scheduler_not_saved": "resume-mismatch",
    "shard_clipping": "gradient-mismatch",
    "stream_per_loader_worker": "duplicate-data",
    "trainer_loss_not_divided": "accumulation-mismatch",
}
WARNINGS = {
    "detached_penalty": "discarded-gradient",
    "lightning_gan_leftover": "stale-gradient",
    "lightning_pretrained_in_eval": "eval-mode",
    "trainer_head_not_saved": "partial-save",
}
IN_CI = {"best_weights_alias", "late_clipping", "layers_in_list", "local_codebook"}
WRONG_IN_TRANSFORMERS = "trainer_head_not_saved"
"""With Transformers 5.27, Trainer multiplies the mean loss of BERT's classifier by the number of ranks."""


def with_tiers(names):
    return [pytest.param(name, marks=pytest.mark.extended if name in IN_CI else pytest.mark.slow) for name in names]


def write_script(name, without):
    """Write train.py, and return the mark of each of its lines."""
    lines = [line for line in (FOLDER / f"{name}.diff").read_text().splitlines() if not line.startswith(without)]
    Path("train.py").write_text("".join(line[2:] + "\n" for line in lines))
    return [line[:1] for line in lines]


@pytest.mark.parametrize("name", with_tiers([*ERRORS, *WARNINGS]))
def test_bug_is_found_on_the_line_to_edit(name):
    marks = write_script(name, without="+")
    report = gt.check_script("train.py")
    candidates = report.errors if name in ERRORS else report.warnings
    findings = [finding for finding in candidates if finding.rule == (ERRORS | WARNINGS)[name]]
    assert findings and marks[findings[0].location[1] - 1] in ("-", "!"), report


@pytest.mark.parametrize("name", with_tiers(sorted(path.stem for path in FOLDER.glob("*.diff"))))
def test_repaired_script_passes(name):
    write_script(name, without="-")
    report = gt.check_script("train.py", ignore="gradient-mismatch" if name == WRONG_IN_TRANSFORMERS else ())
    assert report, report
    # Transformers and Lightning give all ranks the same dropout masks.
    assert {finding.rule for finding in report.warnings} <= {"repeated-draws"}, report


@pytest.mark.extended
def test_script_without_a_process_group_gets_two_ranks_only_on_request_or_if_it_reads_its_rank():
    write_script("reentrant_checkpoint", without="-")
    assert gt.check_script("train.py", steps=2).workers == 1
    assert [error.rule for error in gt.check_script("train.py", workers=2, steps=3).errors] == ["duplicate-data"]
    Path("train.py").write_text("import os\nrank = os.getenv('RANK')\n" + Path("train.py").read_text())
    assert gt.check_script("train.py", steps=2).workers == 2
