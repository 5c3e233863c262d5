"""Tests of checkpoint round trips, atomicity and corruption handling."""

import logging
import math
import random
import re
from collections import deque
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.distributed.checkpoint.filesystem import FileSystemWriter

import geartrain as gt
from geartrain.checkpoint.dcp import read_model_state
from geartrain.checkpoint.files import (
    checkpoint_path,
    latest_checkpoint,
    list_checkpoints,
    merge_earlier_logs,
    read_checkpoint_metadata,
)
from geartrain.checkpoint.manager import CheckpointConfig, CheckpointManager
from geartrain.checkpoint.retention import Retention
from geartrain.checkpoint.serialization import RebuiltTensor, read_state, write_state
from geartrain.checkpoint.writer import CheckpointWriter
from geartrain.common.errors import ConfigurationError, NonFiniteLossError, OutputError, TaskError
from geartrain.common.input_files import file_checksum
from geartrain.common.output_files import lock_folder
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.optim.hyperparameters import report_applied_change
from geartrain.core.stateful import Stateful
from geartrain.core.task_worker import TaskWorker
from geartrain.core.trace.incremental_logs import load_log_segment
from geartrain.core.trace.run_files import checksummed_json, read_checksummed_json
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.early_stopping import StoppingTargets
from geartrain.trainer.loop.trainer import Trainer
from tests.checkpoint.parts import StubStrategy, make_checkpoint, saved_steps, scalar
from tests.conformance.tasks import CurveFitTask
from tests.raising import raises_with
from tests.trainer.ranks import Blocked, Ranks

CLUSTER = load_cluster("ethernet-10g")


def train(folder, *, steps=5, every=2, task=None, **settings):
    config = CheckpointConfig(folder=folder, every=every, **settings)
    main = Trainer(strategy=parse("ddp"), task=task or CurveFitTask(), steps=steps, batch=8, checkpoints=config)
    return SimulatedEngine().run(main, CLUSTER, workers=2)


def test_state_round_trip_preserves_types(tmp_path):
    state = {
        "a": {0: torch.arange(3.0), "b.c": torch.tensor(4, dtype=torch.int32)},
        "a.b": {"c": torch.ones(2, dtype=torch.bfloat16)},
        "rest": [None, (1, 2.5, "x"), torch.empty(0), {"deep": [torch.zeros(2, 2)]}],
        "view": torch.arange(10)[3:5],
    }
    write_state(tmp_path / "state", state)
    found = read_state(tmp_path / "state")
    assert found["a"][0].tolist() == [0, 1, 2] and found["a"]["b.c"].dtype == torch.int32
    assert found["a.b"]["c"].dtype == torch.bfloat16 and found["rest"][:2] == [None, (1, 2.5, "x")]
    assert found["rest"][2].numel() == 0 and found["rest"][3]["deep"][0].shape == (2, 2)
    assert found["view"].tolist() == [3, 4]


def test_state_round_trip_preserves_values_that_json_lacks(tmp_path):
    state = {"$tensor": {(1, 2): {3}}, "inf": -math.inf, "large": 2**100, "raw": b"\0", "queue": deque([1], 2)}
    write_state(tmp_path, {**state, "array": np.arange(3, dtype=np.uint32), "sparse": torch.eye(2).to_sparse(1)})
    loaded = read_state(tmp_path)
    assert loaded.pop("array").dtype == np.uint32 and loaded.pop("sparse").sparse_dim() == 1
    assert loaded == state and loaded["queue"].maxlen == 2


@pytest.mark.parametrize("link", ["", "log", "step-00000004", "step-00000004/rank-001"])
def test_links_out_of_the_folder_are_not_followed(link, tmp_path):
    folder, outside = tmp_path / "run", tmp_path / "outside"
    train(folder)
    (folder / link).rename(outside)
    (folder / link).symlink_to(outside)
    before = sorted(outside.rglob("*"))
    for use in (latest_checkpoint, train):
        with pytest.raises(ConfigurationError, match="symbolic link"):
            use(folder)
    assert sorted(outside.rglob("*")) == before


def test_incomplete_checkpoints_are_ignored(tmp_path):
    train(tmp_path)
    (tmp_path / "step-00000009").mkdir()
    (tmp_path / "step-00000002").rename(tmp_path / "step-00000008")  # as a killed run leaves it
    (tmp_path / "step-00000008" / "checkpoint.json").rename(tmp_path / "step-00000008" / ".incomplete")
    assert [path.name for path in list_checkpoints(tmp_path)] == ["step-00000004"]
    assert latest_checkpoint(tmp_path / "nothing") is None
    train(tmp_path, steps=7, resume=latest_checkpoint(tmp_path))
    assert [path.name for path in list_checkpoints(tmp_path)] == ["step-00000004", "step-00000006"]
    assert not (tmp_path / "step-00000008").exists() and (tmp_path / "step-00000009").exists()  # not ours


def test_fresh_run_removes_old_checkpoints(tmp_path):
    train(tmp_path, steps=9)
    train(tmp_path, steps=3)
    assert [path.name for path in list_checkpoints(tmp_path)] == ["step-00000002"]
    assert len(list((tmp_path / "log").iterdir())) == 2


def test_failed_run_keeps_last_complete_checkpoint(tmp_path):
    class Failing(CurveFitTask):
        def batch_loss(self, model, batch):
            self.__dict__["count"] = self.__dict__.get("count", 0) + 1
            if self.__dict__["count"] == 7:  # two workers: in the fourth step
                raise KeyError("no more")
            return super().batch_loss(model, batch)

    with pytest.raises(Exception, match="no more"):
        train(tmp_path, task=Failing())
    assert read_checkpoint_metadata(latest_checkpoint(tmp_path)).step == 2


def test_unreadable_checkpoint_raises(tmp_path):
    with pytest.raises(ConfigurationError, match="cannot read checkpoint"):
        read_checkpoint_metadata(tmp_path)
    train(tmp_path)
    last = latest_checkpoint(tmp_path)
    (last / "rank-001" / "state.json").write_bytes(b"")
    with pytest.raises(ConfigurationError, match="checksum of rank-001/"):
        train(tmp_path, resume=last)
    with pytest.raises(ConfigurationError, match="-1"):
        CheckpointConfig(folder=tmp_path, every=-1)


def test_saving_takes_no_virtual_time(tmp_path):
    plain = SimulatedEngine().run(
        Trainer(strategy=parse("ddp"), task=CurveFitTask(), steps=5, batch=8), CLUSTER, workers=2
    )
    assert train(tmp_path).logs == plain.logs


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"time": "noon"}, r"time: expected a number"),
        ({"state_checksums": ["rank-000"]}, r"state_checksums: expected an object"),
        ({"ranks": [0]}, "rank counts are inconsistent"),
        ({"format": 1}, "reads none before 8"),
        ({"state_checksums": {"/dev/zero": "0"}}, "should match pattern"),
        ({"state_checksums": {"../secret": "0" * 64}}, "should match pattern"),
        ({"step": -1}, "step: .*greater than or equal to 0"),
    ],
)
def test_invalid_metadata_raises(changes, words, tmp_path):
    train(tmp_path)
    metadata = read_checksummed_json(latest_checkpoint(tmp_path) / "checkpoint.json", "checkpoint")
    (latest_checkpoint(tmp_path) / "checkpoint.json").write_bytes(checksummed_json({**metadata, **changes}))
    with pytest.raises(ConfigurationError, match=words):
        read_checkpoint_metadata(list_checkpoints(tmp_path)[-1]).verify_checksums()


def test_log_segment_of_wrong_type_is_skipped(tmp_path):
    whole = train(tmp_path)
    part = tmp_path / "log" / "00000004-001.json"
    part.write_bytes(b"[1]")
    metadata = read_checksummed_json(latest_checkpoint(tmp_path) / "checkpoint.json", "checkpoint")
    metadata["log_checksums"][part.name] = file_checksum(part)
    (latest_checkpoint(tmp_path) / "checkpoint.json").write_bytes(checksummed_json(metadata))
    assert (
        "omit the first 4 steps"
        in merge_earlier_logs(whole, read_checkpoint_metadata(latest_checkpoint(tmp_path)))[1][0]
    )


def test_saving_unloadable_state_raises(tmp_path):
    with pytest.raises(ConfigurationError, match="CurveFitTask"):
        write_state(tmp_path / "state", {"kept": CurveFitTask})


def flip_random_bits(path, count=64):
    """Flip `count` random bits in a file to simulate disk corruption."""
    content = bytearray(path.read_bytes())
    rng = random.Random(0)
    for _ in range(count):
        content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
    path.write_bytes(content)


@pytest.mark.parametrize("name", ["__0_0.distcp", ".metadata", "rank-001/state.safetensors", "checkpoint.json"])
@pytest.mark.parametrize("count", [1, 64])
def test_corrupt_checkpoint_warns_and_falls_back(name, count, tmp_path):
    whole = train(tmp_path, steps=7)
    flip_random_bits(tmp_path / "step-00000006" / name, count)
    with pytest.warns(UserWarning, match="step-00000006.*the one before it is used"):
        found = latest_checkpoint(tmp_path)
    assert found.name == "step-00000004"
    again = train(tmp_path, steps=7, resume=found)
    assert [one.losses for one in again.results] == [one.losses for one in whole.results]
    assert latest_checkpoint(tmp_path).name == "step-00000006"  # rewritten


def test_saved_deleted_skipped_and_loaded_checkpoints_are_logged(tmp_path, caplog):
    def logged_events():
        events = []
        for record in caplog.records:
            if record.name.startswith("geartrain.checkpoint"):
                message = record.getMessage()
                events.append((message.split()[0], int(re.search(r"step-(\d+)", message)[1])))
        caplog.clear()
        return events

    caplog.set_level(logging.INFO, logger="geartrain")
    train(tmp_path, steps=6)
    assert logged_events() == [("Saved", 2), ("Saved", 4), ("Saved", 6), ("Deleted", 2)]

    flip_random_bits(tmp_path / "step-00000006" / ".metadata")
    with pytest.warns(UserWarning, match="step-00000006"):
        checkpoint = latest_checkpoint(tmp_path)
    train(tmp_path, steps=5, resume=checkpoint)
    assert logged_events() == [("Skipped", 6), ("Moved", 6), ("Loaded", 4)]


def test_latest_is_none_if_all_are_corrupt(tmp_path):
    train(tmp_path)
    for path in list_checkpoints(tmp_path):
        (path / ".metadata").unlink()
    with pytest.warns(UserWarning, match="there is none before it"):
        assert latest_checkpoint(tmp_path) is None


def test_corrupt_log_is_reported_and_rest_is_kept(tmp_path):
    whole = train(tmp_path, steps=7)
    path = latest_checkpoint(tmp_path)
    saved = read_checkpoint_metadata(path)
    rest = train(tmp_path, steps=7, resume=path)
    joined, missing = merge_earlier_logs(rest, saved)
    assert len(joined.logs[0].steps) == len(whole.logs[0].steps) == 7 and missing == ()
    flip_random_bits(tmp_path / "log" / "00000002-001.json")
    joined, missing = merge_earlier_logs(rest, saved)
    assert [mark.step for mark in joined.logs[0].steps] == [2, 3, 4, 5, 6]
    assert "00000002-001.json" in missing[0] and "omit the first 2 steps" in missing[0]
    (tmp_path / "log" / "00000006-000.json").unlink()
    assert "omit the first 6 steps" in merge_earlier_logs(rest, saved)[1][0]


def test_two_runs_do_not_save_to_one_folder(tmp_path):
    tmp_path.joinpath("run").mkdir()
    with lock_folder(tmp_path / "run"), pytest.raises(TaskError, match="another run is writing to"):
        train(tmp_path / "run")
    train(tmp_path / "run")


def test_full_disk_keeps_previous_checkpoint(tmp_path, monkeypatch):
    train(tmp_path, steps=3)
    writer, calls = FileSystemWriter.write_data, []

    def full(*args):
        calls.append(1)
        if len(calls) > 2:  # the second checkpoint
            raise OSError(28, "No space left on device")
        return writer(*args)

    monkeypatch.setattr(FileSystemWriter, "write_data", full)
    with pytest.raises(OutputError, match=r"step-00000004.*No space left on device") as caught:
        train(tmp_path, steps=7)
    assert len(caught.value.record.logs[0].steps) == 4  # what had been computed is there
    assert latest_checkpoint(tmp_path).name == "step-00000002"
    assert list((tmp_path / "step-00000004").glob("rank-000")) == []


# --- single ranks, without a training ---


class Rank:
    """A worker with a manager. Its weight is `rank + 1`, and its other state holds its rank."""

    def __init__(self, ctx, folder, strategy=None, **settings):
        strategy = strategy or StubStrategy()
        self.ctx = ctx
        self.model = torch.nn.ParameterDict({"base": scalar(7), "weight": scalar(ctx.rank + 1)})
        self.model_state_dict = self.model.state_dict
        self.loaded = None
        task = SimpleNamespace(build_model=lambda seed: torch.nn.Identity())
        config = CheckpointConfig(folder=folder, **{"every": 1, **settings})
        self.manager = CheckpointManager(config, {"strategy": strategy.name}, ctx, strategy, task)

    def __enter__(self):
        self.manager.restore(self, self.load)
        return self

    def __exit__(self, *error):
        self.manager.close()

    def load(self, state):
        self.loaded = state

    def save(self, steps, metrics=None, losses=()):
        optimizer = {"state": {}, "param_groups": [{"params": list(self.model)}]}
        worker = {"model": self.model.state_dict(), "optimizer": optimizer}
        state = {"worker": worker, "batches": self.ctx.rank, "losses": losses}
        self.manager.save(steps, lambda: state, lambda: metrics or {})


def alone():
    return Ranks(1).contexts[0]


def save_ranks(folder, num_workers=2, steps=3, **settings):
    def main(ctx):
        ctx.control_plane.time = 8.0
        ctx.control_plane.generators = ctx.rank
        with Rank(ctx, folder, **settings) as rank:
            rank.save(steps)

    Ranks(num_workers).run(main)
    return checkpoint_path(folder, steps)


@pytest.mark.parametrize(
    ("settings", "arguments", "expected"),
    [
        ({"every": 0, "last_step": 5}, {}, []),
        ({"every": 1}, {}, [1, 2, 3, 4, 5, 6]),
        ({"every": 3}, {}, [3, 6]),
        ({"every": 3, "last_step": 4}, {}, [3, 4, 6]),
        ({"every": 0, "every_seconds": 0.5, "last_step": 5}, {}, [5]),
        ({"every": 1, "last_step": 5}, {}, [1, 2, 3, 4, 5, 6]),
        ({"every": 9}, {"ends_early": True}, [1, 2, 3, 4, 5, 6]),
        ({"every": 0}, {"ends_early": True}, []),
        ({"every": 3}, {"evaluated": True}, [3, 6]),
        ({"every": 3, "retention": Retention(best_metric="loss")}, {}, [3, 6]),
        ({"every": 3, "retention": Retention(best_metric="loss")}, {"evaluated": True}, [1, 2, 3, 4, 5, 6]),
    ],
)
def test_steps_after_which_a_checkpoint_is_due(settings, arguments, expected, tmp_path):
    with Rank(alone(), tmp_path, **settings) as rank:
        assert [steps for steps in range(1, 7) if rank.manager.is_due(steps, **arguments)] == expected


def test_configuration_saves_nothing_by_default_and_has_absolute_paths(workdir):
    config = CheckpointConfig(folder=Path("new"), resume=Path("old"))
    assert (config.folder, config.resume) == (workdir / "new", workdir / "old")
    assert not config.is_periodic


@pytest.mark.parametrize("reason", [None, "every", "every_seconds", "on_preemption", "on_request"])
def test_only_the_first_rank_of_a_run_that_may_save_locks_and_clears_the_folder(reason, tmp_path):
    make_checkpoint(tmp_path, 1)
    settings = {"every": 0} if reason is None else {"every": 0, reason: 1}
    for ctx in reversed(Ranks(2).contexts):
        owns_folder = ctx.rank == 0 and reason is not None
        rank = Rank(ctx, tmp_path, **settings)
        with rank, pytest.raises(TaskError) if owns_folder else nullcontext(), lock_folder(tmp_path):
            pass
        with lock_folder(tmp_path):
            assert saved_steps(tmp_path) == ([] if owns_folder else [1])


def test_file_of_the_user_may_take_the_name_of_a_deleted_log(tmp_path):
    save_ranks(tmp_path, 1)
    log = tmp_path / "log" / "00000003-000.json"
    log.unlink()
    Rank(alone(), tmp_path).manager.close()
    log.write_text("mine")
    Rank(alone(), tmp_path).manager.close()
    assert log.read_text() == "mine"


def test_run_on_meta_tensors_has_no_checkpoints(tmp_path):
    ctx = alone()
    ctx.uses_meta_tensors = True
    with pytest.raises(ConfigurationError):
        Rank(ctx, tmp_path)


def test_each_rank_resumes_with_its_own_state_generators_and_clock(tmp_path):
    path = save_ranks(tmp_path)
    for ctx in Ranks(2).contexts:
        with Rank(ctx, tmp_path, resume=path) as rank:
            assert rank.loaded["worker"]["model"] == {"base": 7, "weight": ctx.rank + 1}
            assert rank.loaded["batches"] == ctx.control_plane.generators == ctx.rank
            assert (rank.manager.first_step, rank.manager.checkpoint_time, ctx.clock.now()) == (3, 8, 8)
            assert rank.manager.has_same_layout
            assert list(rank.manager.read_data_positions()) == []


def test_new_run_loads_nothing(tmp_path):
    ctx = alone()
    ctx.control_plane.time = 0.25
    with Rank(ctx, tmp_path / "new") as rank:
        assert (rank.loaded, rank.manager.first_step, rank.manager.checkpoint_time, ctx.clock.now()) == (
            None,
            0,
            0,
            0.25,
        )
        assert rank.manager.has_same_layout
        assert list(rank.manager.read_data_positions()) == rank.manager.resume_notes() == []


def test_global_generators_and_a_given_time_are_restored(tmp_path):
    path = save_ranks(tmp_path, 1)
    expected = (torch.rand(()), np.random.random(), random.random())
    with Rank(alone(), tmp_path, resume=path, resume_time=0.5) as rank:
        assert (torch.rand(()), np.random.random(), random.random()) == expected
        assert (rank.manager.checkpoint_time, rank.ctx.clock.now()) == (8, 0.5)


@pytest.mark.parametrize("generators", [[0], [0, 1, "fresh", "fresh"]])
def test_strategy_reshards_the_state_of_all_workers_for_another_number(generators, tmp_path):
    path = save_ranks(tmp_path)
    for ctx in Ranks(len(generators)).contexts:
        with Rank(ctx, tmp_path, resume=path) as rank:
            assert rank.loaded["worker"] == {"weights": [1, 2], "rank": ctx.rank, "num_workers": len(generators)}
            assert rank.loaded["batches"] == 0
            assert ctx.control_plane.generators == generators[ctx.rank]
            assert list(rank.manager.read_data_positions()) == [0, 1]


@pytest.mark.parametrize("name", ["ddp", "pipeline"])
def test_another_layout_gets_the_shared_weights_and_keeps_its_generators(name, tmp_path):
    path = save_ranks(tmp_path, strategy=StubStrategy("parts", True, "fsdp"))
    with Rank(Ranks(2).contexts[1], tmp_path, StubStrategy("parts", True, name), resume=path) as rank:
        assert not rank.manager.has_same_layout
        assert rank.loaded["worker"]["model"] == {"base": 7, "weight": 1}
        assert rank.ctx.control_plane.generators == "fresh"


@pytest.mark.parametrize(
    ("name", "num_workers", "noticed_by"),
    [("__0_0.distcp", 2, [0]), ("rank-001/state.json", 2, [0, 1]), ("rank-000/state.json", 3, [0, 1, 2])],
)
def test_each_rank_verifies_the_files_that_no_other_does_for_it(name, num_workers, noticed_by, tmp_path):
    path = save_ranks(tmp_path)
    (path / name).write_bytes(b"")
    for ctx in Ranks(num_workers).contexts:
        with pytest.raises(ConfigurationError) if ctx.rank in noticed_by else nullcontext():
            Rank(ctx, tmp_path, resume=path, every=0)


def test_state_that_does_not_fit_is_a_configuration_error(tmp_path):
    rank = Rank(alone(), tmp_path, resume=save_ranks(tmp_path, 1), every=0)
    with pytest.raises(ConfigurationError, match="absent"):
        rank.manager.restore(rank, lambda state: state["absent"])


def test_resumes_are_counted_and_logs_are_continued_only_in_the_same_layout(tmp_path):
    path = None
    found = []
    for steps, num_workers in enumerate([1, 1, 2], start=1):
        path = save_ranks(tmp_path, num_workers, steps, resume=path)
        saved = read_checkpoint_metadata(path)
        segment = load_log_segment((tmp_path / "log" / max(saved.log_checksums)).read_bytes())
        found.append((saved.resume_count, segment.process, segment.since, {name[7] for name in saved.log_checksums}))
    assert found == [(0, 0, 0, {"1"}), (1, 1, 8, {"1", "2"}), (2, 2, 8, {"3"})]


def test_changed_hyperparameters_of_any_rank_are_noted_on_all(tmp_path):
    path = save_ranks(tmp_path)
    first, second = (Rank(ctx, tmp_path, resume=path, every=0) for ctx in Ranks(2).contexts)
    first.manager.restore(first, first.load)
    assert first.manager.resume_notes() == []
    second.manager.restore(second, lambda state: report_applied_change("lr from 1 to 2"))
    assert ["lr from 1 to 2" in note for note in first.manager.resume_notes()] == [True]


def test_finite_metrics_and_an_explosion_are_recorded(tmp_path):
    with Rank(alone(), tmp_path, retention=Retention(best_metric="score")) as rank:
        rank.save(1, losses=[1, 2])
        assert rank.manager.rescue_advice() == ""
        rank.save(2, {"score": 0.5, "loss": math.inf}, losses=[1, 2, 99])
        assert "step-00000001" in rank.manager.rescue_advice()
        with pytest.raises(ConfigurationError):
            rank.save(3, {"loss": 1})
        completed = rank.manager.take_completed()
    found = {steps: read_checkpoint_metadata(path) for steps, path in completed.items()}
    assert [(steps, saved.metrics, saved.loss_exploded) for steps, saved in found.items()] == [
        (1, {}, False),
        (2, {"score": 0.5}, True),
    ]


def test_nan_on_any_rank_stops_all_workers_and_names_the_first(tmp_path):
    def main(ctx):
        with Rank(ctx, tmp_path) as rank, raises_with(NonFiniteLossError, rank=1, step=4):
            if ctx.rank > 0:
                rank.model["weight"].data.fill_(math.nan)
            rank.save(5)

    Ranks(3).run(main)
    assert list(tmp_path.glob("step-*")) == []


def test_state_is_read_only_once_all_workers_have_finished_the_step(tmp_path):
    with Rank(Ranks(2).contexts[0], tmp_path) as rank, pytest.raises(Blocked):
        rank.manager.save(1, pytest.fail, pytest.fail)


@pytest.mark.parametrize(("background", "is_virtual"), [(False, False), (True, False), (True, True)])
def test_checkpoint_in_the_background_has_the_state_of_its_step(background, is_virtual, tmp_path, monkeypatch):
    snapshots = []
    monkeypatch.setattr(CheckpointWriter, "start", lambda writer, snapshot: snapshots.append((writer, snapshot)))
    ctx = alone()
    ctx.control_plane.has_virtual_clock = is_virtual
    losses = [1.0]
    with Rank(ctx, tmp_path, background=background) as rank:
        rank.save(1, losses=losses)
        losses.append(2.0)
        rank.model["weight"].data.zero_()
        assert len(snapshots) == (background and not is_virtual)
        for writer, snapshot in snapshots:
            writer.write(snapshot)
    with Rank(alone(), tmp_path, resume=latest_checkpoint(tmp_path)) as rank:
        assert (rank.loaded["losses"], rank.loaded["worker"]["model"]["weight"]) == ([1], 1)


def test_failure_in_the_background_is_raised_before_the_next_checkpoint(tmp_path):
    with Rank(alone(), tmp_path, background=True) as rank:
        rank.save(1, losses=[1.0])
        rank.manager.wait()
        (tmp_path / "log" / "00000002-000.json").mkdir()
        rank.save(2)
        with pytest.raises(OutputError):
            rank.save(3)
    assert saved_steps(tmp_path) == [1]


def test_checkpoint_in_the_background_completes_when_the_run_ends(tmp_path):
    assert save_ranks(tmp_path, 1, background=True) == latest_checkpoint(tmp_path)


def test_frozen_parameter_is_left_out_until_any_worker_changes_it(tmp_path):
    rebuilt = {"base": tensor_checksum(scalar(7))}

    def main(ctx):
        with Rank(ctx, tmp_path, rebuilt=rebuilt) as rank:
            rank.save(1)
            rank.model["base"].data.add_(ctx.rank)
            rank.save(2)

    Ranks(2).run(main)
    for steps, stored, loaded in [(1, RebuiltTensor(rebuilt["base"]), 7), (2, 7, 8)]:
        path = checkpoint_path(tmp_path, steps)
        assert read_model_state(path)["base"] == stored
        with Rank(Ranks(2).contexts[1], tmp_path, resume=path, rebuilt=rebuilt) as rank:
            assert rank.loaded["worker"]["model"]["base"] == loaded


class Server(Stateful):
    saved = ("weights",)

    def __init__(self, ctx, folder, **settings):
        self.weights = scalar(10 * ctx.rank)
        self.tasks = []
        ctx.spawn = lambda function, name, daemon: self.tasks.append(function)
        Rank(ctx, folder, **settings).manager.checkpoint_server_rank(self)


@pytest.mark.parametrize("is_healthy", [True, False])
def test_servers_save_with_the_workers_and_resume_by_their_index(is_healthy, tmp_path):
    def main(ctx):
        ctx.control_plane.time = 8.0
        ctx.control_plane.generators = ctx.rank
        if ctx.rank == 0:
            with Rank(ctx, tmp_path) as rank, nullcontext() if is_healthy else raises_with(NonFiniteLossError, rank=2):
                rank.save(1)
                rank.save(2)
            return
        server = Server(ctx, tmp_path)
        if ctx.rank == 2 and not is_healthy:
            server.weights.fill_(math.nan)
        with pytest.raises(Blocked):
            server.tasks[0]()

    Ranks(1, num_services=2).run(main)
    assert saved_steps(tmp_path) == ([1, 2] if is_healthy else [])
    if is_healthy:
        for saved_rank, ctx in enumerate(Ranks(3, num_services=2).contexts[3:], start=1):
            server = Server(ctx, tmp_path, resume=latest_checkpoint(tmp_path), every=0)
            assert (server.weights, ctx.control_plane.generators, ctx.clock.now()) == (10 * saved_rank, saved_rank, 8)
            assert server.tasks == []


# --- what the trainer saves, and when ---


class Steering(gt.Callback):
    def __init__(self, actions):
        self.actions = actions
        self.saved = []

    def on_log(self, metrics):
        return self.actions.get(metrics.step)

    def on_checkpoint(self, checkpoint):
        self.saved.append((checkpoint.step, checkpoint.evaluation))

    def state_dict(self):
        return {step: action.name for step, action in self.actions.items()}

    def load_state_dict(self, state):
        self.actions = {step: gt.Action[name] for step, name in state.items()}


def make_counting_task(**options):
    """Return a task whose loss falls by 1 with each update, from 0."""
    data = list(torch.ones(4))
    parts = {
        "model": lambda: torch.nn.ParameterList([torch.zeros(1)]),
        "loss": lambda model, batch: model[0].sum(),
        "optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=1),
    }
    return gt.Task(train_data=data, eval_data=data, **parts | options)


def run_trainer(task, config, *, strategy="ddp", workers=1, steps=5, **options):
    trainer = Trainer(strategy=parse(strategy), task=task, steps=steps, batch=2, checkpoints=config, **options)
    return SimulatedEngine().run(trainer, CLUSTER, workers=workers, services=trainer.services(workers)).results[0]


@pytest.mark.parametrize(
    ("actions", "targets", "settings", "expected"),
    [
        ({}, None, {"every": 2}, [(2, None), (4, None)]),
        ({1: gt.Action.CHECKPOINT}, None, {"every": 4}, [(1, None), (4, None)]),
        ({3: gt.Action.STOP}, None, {"every": 4}, [(3, None)]),
        ({3: gt.Action.STOP}, None, {"every": 0}, []),
        (
            {},
            StoppingTargets(evaluate_every=3),
            {"every": 4, "retention": Retention(best_metric="loss")},
            [(3, {"loss": -3}), (4, None)],
        ),
    ],
)
def test_trainer_saves_when_due_or_asked_and_tells_the_callbacks(actions, targets, settings, expected, tmp_path):
    callback = Steering(actions)
    config = CheckpointConfig(folder=tmp_path, on_request=True, **settings)
    run_trainer(make_counting_task(), config, callbacks=[callback], log_every=1, targets=targets)
    assert callback.saved == expected
    saved = [read_checkpoint_metadata(path) for path in list_checkpoints(tmp_path)]
    assert [(metadata.step, metadata.metrics or None) for metadata in saved] == expected


def test_step_in_which_a_run_stops_at_its_target_is_not_saved(tmp_path):
    config = CheckpointConfig(folder=tmp_path, every=1)
    result = run_trainer(make_counting_task(), config, targets=StoppingTargets(loss=-2, evaluate_every=1))
    assert saved_steps(tmp_path)[-1] == len(result.losses) - 1


def test_resumed_trainer_has_its_history_average_attributes_and_callbacks(tmp_path):
    def count(model, step):
        model.count = getattr(model, "count", 0) + 1

    task = make_counting_task(
        ema_decay=0.5, after_step=count, loss=lambda model, batch: model[0].sum() * (1 + vars(model).get("count", 0))
    )
    options = {"targets": StoppingTargets(evaluate_every=1), "log_every": 1}
    config = CheckpointConfig(folder=tmp_path, every=2)
    whole = run_trainer(task, config, callbacks=[Steering({3: gt.Action.STOP})], **options)
    config = CheckpointConfig(folder=tmp_path, resume=checkpoint_path(tmp_path, 2))
    resumed = run_trainer(task, config, callbacks=[Steering({})], **options)
    assert (resumed.resumed_from_step, resumed.losses, resumed.samples) == (2, [0, -2, -9], 6)
    assert resumed.evaluations == whole.evaluations


@pytest.mark.parametrize("strategy", ["ddp", "fsdp", "parameter_server"])
def test_resumed_run_does_not_repeat_the_overflows_of_the_first_steps(strategy, tmp_path):
    task = make_counting_task(
        model=lambda: torch.nn.Linear(1, 1),
        loss=lambda model, batch: 4 * model(batch[:, None]).float().mean(),
        autocast=torch.float16,
    )
    options = {"strategy": strategy, "workers": 2, "evaluate": False}
    whole = run_trainer(task, CheckpointConfig(folder=tmp_path, every=3), **options)
    assert whole.losses[0] == whole.losses[2] > whole.losses[4]
    assert (
        run_trainer(task, CheckpointConfig(folder=tmp_path, resume=latest_checkpoint(tmp_path)), **options).losses
        == whole.losses
    )


def test_resized_trainer_continues_with_the_next_samples_and_without_the_losses_of_other_workers(tmp_path):
    task = gt.Task(
        model=lambda: torch.nn.ParameterList([torch.ones(1)]),
        train_data=list(torch.arange(10.0)),
        loss=lambda model, batch: model[0].sum() * batch.mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0),
        shuffle=False,
    )
    run_trainer(task, CheckpointConfig(folder=tmp_path, every=3), workers=2, steps=3)
    result = run_trainer(task, CheckpointConfig(folder=tmp_path, resume=latest_checkpoint(tmp_path)))
    assert (result.losses, result.samples) == ([6.5, 8.5], 4)


def test_time_spent_saving_counts_as_a_pause_also_after_a_resume(tmp_path, monkeypatch):
    save = CheckpointManager.save

    def save_slowly(manager, *arguments, **options):
        manager._ctx.clock.sleep(5)
        save(manager, *arguments, **options)

    monkeypatch.setattr(CheckpointManager, "save", save_slowly)
    pauses = []
    for resume in (None, checkpoint_path(tmp_path, 4)):
        config = CheckpointConfig(folder=tmp_path, every=2, resume=resume)
        trainer = Trainer(strategy=parse("ddp"), task=make_counting_task(), steps=5, batch=2, checkpoints=config)
        (log,) = SimulatedEngine().run(trainer, CLUSTER, workers=1).logs
        pauses += [entry.values.get("paused_seconds", 0) for entry in log.steps]
    assert pauses == pytest.approx([0, 0, 5, 5, 10, 10])


def test_trainer_settles_the_worker_first_and_waits_for_a_write_only_when_it_must(tmp_path, monkeypatch):
    events = []
    pending = []
    write = CheckpointWriter.write

    def wait(writer):
        while pending:
            write(writer, pending.pop())

    monkeypatch.setattr(CheckpointWriter, "write", lambda writer, snapshot: pending.append(snapshot))
    monkeypatch.setattr(CheckpointWriter, "wait", wait)
    monkeypatch.setattr(TaskWorker, "apply_pending_updates", lambda worker: events.append("apply"))
    monkeypatch.setattr(TaskWorker, "pause", lambda worker: events.append("pause"))
    callback = gt.Callback()
    callback.on_step = events.append
    callback.on_checkpoint = lambda checkpoint: events.append(f"saved {checkpoint.step}")
    run_trainer(make_counting_task(), CheckpointConfig(folder=tmp_path, every=2), steps=4, callbacks=[callback])
    assert events == [1, 2, "apply", "pause", 3, 4, "apply", "pause", "saved 2", "saved 4"]
