"""Tests for resuming a comparison: which runs are loaded, rerun or rejected."""

import json

import pytest

from geartrain.common.errors import ConfigurationError, DeadlockError
from geartrain.compare.jobs import saved_result
from geartrain.compare.output_folder import diff_configs
from geartrain.compare.runner import run_grid
from tests.compare.fakes import FakeEngine, FakeTimedStrategy, RecordingProgress, grid


def resume_grid(out, *, engine=None, **values):
    engine = engine or FakeEngine()
    return run_grid(grid(engine=engine, out=out, resume=True, **values), RecordingProgress()), engine


def test_finished_runs_are_read_and_give_the_same_results(tmp_path):
    first = run_grid(grid(out=tmp_path, clusters=("ethernet-1g", "ethernet-10g")), RecordingProgress())
    before = (tmp_path / "compare.json").read_bytes()
    second, engine = resume_grid(tmp_path, clusters=("ethernet-1g", "ethernet-10g"))
    assert engine.calls == []
    assert (tmp_path / "compare.json").read_bytes() == before
    assert [result.replace(from_cache=False) for result in second.results] == first.results
    assert second.baselines == first.baselines and all(result.from_cache for result in second.results)


def test_runs_that_failed_or_were_stopped_run_again(tmp_path):
    def trouble(main, workers, run):
        if main.strategy.time == 1.0 and main.evaluate:
            raise DeadlockError("no rank can continue")
        if main.strategy.time == 2.0:
            run.interrupted = "interrupted from the keyboard"

    first = run_grid(grid(engine=FakeEngine(trouble), out=tmp_path), RecordingProgress())
    assert first.interrupted and [result.error is None for result in first.results] == [False, False]
    second, engine = resume_grid(tmp_path)
    assert [call[0] for call in engine.calls] == ["fake:time=1,nbytes=1000", "fake:time=2,nbytes=4000"]
    assert [result.error for result in second.results] == [None, None]


def test_a_run_of_another_configuration_is_not_read(tmp_path):
    run_grid(grid(out=tmp_path), RecordingProgress())
    assert saved_result(grid(out=tmp_path).jobs[1]) is not None
    for changes in ({"batch": 32}, {"steps": 5}, {"out": None}):
        assert saved_result(grid(**{"out": tmp_path, **changes}).jobs[1]) is None


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"steps": 3}, "has 4 steps, so it cannot resume with 3"),
        ({"seeds": (1,)}, "seed: there 0, here 1"),
        ({"workers": (4,), "batch": 128}, "batch: there 64, here 128"),
        ({"clusters": ("ethernet-10g",)}, "only here: fake-time-1-nbytes-1000--ethernet-10g--2"),
        ({"strategies": (FakeTimedStrategy(comm=0.5),)}, r"strategy_fields.comm: there 0.25, here 0.5"),
        ({"default_compute": False}, 'compute: there "fitted", here "roofline"'),
    ],
)
def test_resume_with_different_grid_raises_with_diff(values, words, tmp_path):
    run_grid(grid(out=tmp_path), RecordingProgress())
    with pytest.raises(ConfigurationError, match=words):
        resume_grid(tmp_path, **values)


def test_resume_with_changed_cluster_raises(tmp_path):
    one = grid(out=tmp_path)
    run_grid(one, RecordingProgress())
    cluster = one.runs[0].cluster
    wire = cluster.topology.link.model_copy(update={"bandwidth": 2 * cluster.topology.link.bandwidth})
    changed = cluster.model_copy(update={"topology": cluster.topology.model_copy(update={"link": wire})})
    with pytest.raises(ConfigurationError, match=r'topology\.link\.bandwidth: there "1 Gbit/s", here "2 Gbit/s"'):
        resume_grid(tmp_path, clusters=(changed,))


def test_resume_with_changed_files_names_them(tmp_path):
    run_grid(grid(out=tmp_path, files={"task.py": "a1", "times.json": "b2"}), RecordingProgress())
    with pytest.raises(ConfigurationError, match=r"other versions of the files times\.json\n  restore them"):
        resume_grid(tmp_path, files={"task.py": "a1", "times.json": "c3"})
    second, engine = resume_grid(tmp_path, files={"task.py": "a1", "times.json": "b2"})
    assert engine.calls == [] and all(result.from_cache for result in second.results)


def changed(path, old, new):
    text = path.read_text()
    assert old in text
    path.write_text(text.replace(old, new, 1))


def test_modified_record_is_rerun_only_once_it_is_deleted(tmp_path):
    run_grid(grid(out=tmp_path), RecordingProgress())
    path = tmp_path / "fake-time-1-nbytes-1000--ethernet-1g--2" / "run.json"
    changed(path, '"4": -0.5', '"4": -0.1')
    with pytest.raises(ConfigurationError, match=r"run\.json' is damaged"):
        resume_grid(tmp_path)
    path.unlink()
    second, engine = resume_grid(tmp_path)
    assert [call[0] for call in engine.calls] == ["fake:time=1,nbytes=1000"]
    assert second.results[0].final_loss == -0.5


@pytest.mark.parametrize("name", ["grid.json", "baselines.json"])
def test_corrupt_grid_file_raises(name, tmp_path):
    run_grid(grid(out=tmp_path), RecordingProgress())
    changed(tmp_path / name, "1", "2")
    with pytest.raises(ConfigurationError, match=rf"{name}' is damaged"):
        resume_grid(tmp_path)


def test_resume_without_grid_file_raises(tmp_path):
    with pytest.raises(ConfigurationError, match=r"has no grid\.json"):
        resume_grid(tmp_path)


def test_differences_name_the_path():
    assert diff_configs({"a": {"b": 1, "c": [2]}, "d": 0}, {"a": {"b": 1, "c": [3]}}) == [
        "a.c: there [2], here [3]",
        "d: there 0, here null",
    ]


def test_config_includes_targets_and_checkpoints(tmp_path):
    run_grid(grid(out=tmp_path, checkpoint_every=2), RecordingProgress())
    saved = json.loads((tmp_path / "grid.json").read_text())["runs"].values()
    assert [(run["config"]["checkpoint_every"], run["target_loss"]) for run in saved] == [(2, None)] * 2
