"""How the exits of the ranks become a run's record or error."""

import signal

from geartrain.common.errors import RankFailed
from geartrain.core.trace.rank_log import RankLog
from geartrain.runtime.launch.rank_exits import LaunchOutcome
from geartrain.runtime.launch.rank_process import ExitReport
from tests.raising import raises_with


def test_killed_fork_server_is_not_reported_as_ctrl_c():
    report = ExitReport("stopped", RankLog(0, "worker"), signal=signal.SIGINT)
    outcome = LaunchOutcome(("worker",), exit_reports=[report], last_step_by_rank=[3], failed_exit_codes={0: 255})
    with raises_with(RankFailed, match="started the ranks", step=3):
        outcome.to_run_record()
