"""What `geartrain train` says after Ctrl-C."""

import geartrain as gt
from geartrain.trainer.run.resume import describe_interruption
from tests.core.task.parts import make_task


def test_message_names_the_step_that_a_resume_starts_from(tmp_path):
    assert "step 1" in describe_interruption(tmp_path)
    gt.train(make_task(), steps=3, out=tmp_path, engine="simulated", cluster="ethernet-10g")
    assert "step-00000003" in describe_interruption(tmp_path)
