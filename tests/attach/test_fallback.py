"""After an error of ours, the main node of `geartrain run` goes on alone, and ends with the plain script's model."""

import gc
import logging
import os
import pkgutil
import weakref
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.nn.utils import vector_to_parameters
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.attach.elastic.device_room import check_room_for_buffers
from geartrain.pool.environment import ALONE_VARIABLE, END_FILE_VARIABLE
from tests.fake_cuda import memory
from tests.fake_cuda.processes import with_fake_gpu
from tests.script_nodes import run_nodes, with_two_workers
from tests.tiers import slow
from tests.trainer.example_loops import (
    INPUTS,
    TARGETS,
    Shrinking,
    TwoPhases,
    Unattached,
    flat_weights,
    make_model,
    wrapper_loop,
)

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(300)]

FAILING_STEP = 6


def under_run(script, num_workers=1):
    """Give the main node the environment of `geartrain run`, and let it also return its lines about training alone."""

    def run(node):
        if node.index >= num_workers:  # `join` would stop it
            with mock.patch("geartrain.elastic.participant.Participant.poll_step", _until_main_has_ended()):
                return script(node)
        os.environ.update({END_FILE_VARIABLE: str(Path("ended").absolute()), ALONE_VARIABLE: "1"})
        with mock.patch.object(logging.getLogger("geartrain.attach.alone"), "warning") as warning:
            result = script(node)
        assert Path("ended").exists()
        return result, [call.args[0] % call.args[1:] for call in warning.call_args_list]

    return run


def _until_main_has_ended():
    from geartrain.elastic.participant import Participant

    poll_step = Participant.poll_step

    def poll(participant, **options):
        if Path("../node-0/ended").exists():
            raise SystemExit
        return poll_step(participant, **options)

    return poll


def failing(target, is_due, error=ZeroDivisionError):
    """Make a method raise whenever `is_due()`."""
    original = pkgutil.resolve_name(target)

    def method(*args, **options):
        if is_due():
            raise error("injected")
        return original(*args, **options)

    return mock.patch(target, method)


def loop(node=None, *, strategy="ddp", target=None, unfreezes_at=None, has_scaler=False, stale_step=None):
    """A plain loop computes the gradient of `stale_step` at the weights from before the previous update."""
    model = make_model()
    model[0].requires_grad_(unfreezes_at is None)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, enabled=has_scaler)
    job = Unattached()
    step = 0
    history = []
    is_failing = target is not None and node.index == 0
    with failing(target, lambda: step >= FAILING_STEP) if is_failing else nullcontext():
        if node is not None:
            job = gt.attach(model, optimizer, strategy=strategy, schedulers=[scheduler])
            hooks = weakref.ref(job.step_hooks)
        loader = job.shard(DataLoader(range(48), 12, shuffle=True, generator=torch.Generator().manual_seed(0)))
        for epoch in job.epochs(3):
            if epoch == unfreezes_at:
                model.requires_grad_(True)
            for rows in loader:
                if node is not None:
                    step = job.step
                    node.on_batch(job, rows)
                optimizer.zero_grad()
                history.append(flat_weights(model))
                is_stale = len(history) - 1 == stale_step
                if is_stale:
                    vector_to_parameters(history[-2].clone(), model.parameters())
                outputs = model(INPUTS[rows])
                loss = mse_loss(outputs, TARGETS[rows])
                scaler.scale(loss).backward()
                if is_stale:
                    vector_to_parameters(history[-1].clone(), model.parameters())
                scaler.unscale_(optimizer)
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                scaler.step(optimizer)
                scaler.update()
                scheduler.step()
        if is_failing and "finish" not in target:
            gc.collect()
            assert hooks() is None, "the buffers are freed"
        job.finish()
    return flat_weights(model)


def run_main(script, server, folder, join_step=1):
    main, other = run_nodes(under_run(script), server, folder, join_step=join_step, may_fail=True)
    assert main.error is None, main.error
    result, [line] = main.result
    assert "\n" not in line
    return result, line, other


DISPATCHER = "geartrain.attach.dispatcher.HookDispatcher"
PROVIDER = "geartrain.attach.elastic_steps.ElasticSteps"
DDP = "geartrain.comm.gradients.ddp_hooks.DDPHooks"


@pytest.mark.parametrize(
    "target",
    [
        f"{DDP}.on_grad_ready",
        f"{DDP}.after_step",
        f"{PROVIDER}.next_share",
        *(
            pytest.param(target, marks=pytest.mark.slow)
            for target in [
                f"{DDP}.after_backward",
                f"{DDP}.before_step",
                "geartrain.attach.verification.verifier.Verifier.on_loss",
                f"{DISPATCHER}.begin_backward",
                f"{DISPATCHER}.prepare_update",
                f"{DISPATCHER}.check_update",
                f"{DISPATCHER}.end_iteration",
                f"{PROVIDER}.agree_on_order",
                f"{PROVIDER}.count_work",
                f"{PROVIDER}.end_step",
                f"{PROVIDER}.finish",
            ]
        ),
    ],
)
def test_an_error_in_a_hook(target, job_server, tmp_path):
    weights, line, other = run_main(lambda node: loop(node, target=target), job_server, tmp_path)
    assert other.rows and "ZeroDivisionError: injected" in line
    torch.testing.assert_close(weights, loop())


def test_an_error_while_the_gradients_are_unscaled(job_server, tmp_path):
    weights, _, _ = run_main(
        lambda node: loop(node, target=f"{DDP}.after_backward", has_scaler=True), job_server, tmp_path
    )
    torch.testing.assert_close(weights, loop())


def irregular_loop(node=None, **options):
    """After `FAILING_STEP`, it skips a batch, and then its gradients overflow."""
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    job = Unattached() if node is None else gt.attach(model, optimizer, strategy="ddp", **options)
    loader = job.shard(DataLoader(range(48), 12))
    step = -1
    for _ in job.epochs(3):
        for rows in loader:
            step = step + 1 if node is None else job.step
            if node is not None:
                node.on_batch(job, rows)
            if step == FAILING_STEP + 1:
                continue
            optimizer.zero_grad()
            loss = mse_loss(model(INPUTS[rows]), TARGETS[rows])
            scaler.scale(loss * torch.inf if step == FAILING_STEP + 2 else loss).backward()
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
        job.mean(1.0)
    job.finish()
    return flat_weights(model)


@pytest.mark.parametrize(
    "target",
    [
        f"{DISPATCHER}._step_without_update",
        pytest.param(f"{PROVIDER}.skip_batch", marks=pytest.mark.slow),
        pytest.param(f"{PROVIDER}.job_means", marks=pytest.mark.slow),
        pytest.param("geartrain.attach.elastic.local_updates.LocalUpdates.on_clip", marks=pytest.mark.slow),
    ],
)
def test_an_error_in_a_hook_that_few_loops_reach(target, job_server, tmp_path):
    def script(node):
        with failing(target, lambda: node.index == 0 and len(node.batches) > FAILING_STEP):
            return irregular_loop(node)

    weights, line, other = run_main(script, job_server, tmp_path)
    assert other.rows and "ZeroDivisionError: injected" in line
    torch.testing.assert_close(weights, irregular_loop())


def test_an_error_in_a_checkpoint_ends_nothing(job_server, tmp_path):
    def script(node):
        with failing("geartrain.attach.checkpoints.periodic.write_checkpoint", lambda: True):
            return irregular_loop(node, checkpoint_every=2)

    [main] = run_nodes(under_run(script), job_server, tmp_path, count=1, join_step=None)
    weights, lines = main.result
    assert lines == [] and torch.equal(weights, irregular_loop())


def test_a_loop_that_fills_its_device_gets_no_buffers(job_server, tmp_path):
    def script(node):
        with failing("geartrain.attach.elastic_steps.check_room_for_buffers", lambda: True, torch.OutOfMemoryError):
            return loop(node)

    weights, line, other = run_main(script, job_server, tmp_path)
    assert not other.rows and "no memory" in line
    torch.testing.assert_close(weights, loop())


def test_the_room_for_buffers_is_what_the_peak_has_left():
    def has_room(spare):
        weight = torch.zeros(1024, device="cuda")
        torch.zeros(8 * 1024, device="cuda")
        memory.CAPACITY = torch.cuda.max_memory_allocated() + int(spare * weight.nbytes)
        try:
            check_room_for_buffers([weight])
        except torch.OutOfMemoryError:
            return False
        return True

    assert with_fake_gpu(lambda: [has_room(0.9), has_room(1.1)]) == [False, True]


def test_an_error_in_attach(job_server, tmp_path):
    def script(node):
        if node.index == 0:
            with failing(f"{PROVIDER}.__init__", lambda: True, torch.OutOfMemoryError):
                node.join_step = None
                return loop(node)

    weights, line, _ = run_main(script, job_server, tmp_path)
    assert "no memory" in line
    torch.testing.assert_close(weights, loop())


@pytest.mark.parametrize("wrapper", [TwoPhases, Shrinking])
def test_an_optimizer_that_wraps_another(wrapper, job_server, tmp_path):
    def script(node):
        if node.index == 0:
            return wrapper_loop(gt.attach, wrapper)

    (weights, num_steps), line, _ = run_main(script, job_server, tmp_path)
    assert "wraps SGD" in line and num_steps == 8
    torch.testing.assert_close(weights, wrapper_loop(Unattached, wrapper)[0])


def test_unfrozen_parameters_under_a_strategy_with_state(job_server, tmp_path):
    [main] = run_nodes(
        under_run(lambda node: loop(node, strategy="local_sgd", unfreezes_at=2)),
        job_server,
        tmp_path,
        count=1,
        join_step=None,
    )
    weights, [line] = main.result
    assert "from step 9 on, because 0.weight was unfrozen" in line
    torch.testing.assert_close(weights, loop(unfreezes_at=2))


def test_an_error_in_an_audit(job_server, tmp_path):
    """The job goes on, and postpones the audit."""

    def script(node):
        verifier = "geartrain.attach.verification.verifier"
        with (
            failing(f"{verifier}.load_repeatedly", lambda: node.index == 0),
            mock.patch(f"{verifier}.logger") as logger,
        ):
            return loop(node), str(logger.warning.call_args_list)

    main, other = run_nodes(under_run(script), job_server, tmp_path, join_step=1, may_fail=True)
    (weights, warnings), lines = main.result
    assert not other.rows and not lines and warnings.count("ZeroDivisionError('injected')") == 1
    torch.testing.assert_close(weights, loop())


LOOK_AHEAD = "geartrain.comm.gradients.elastic_look_ahead.ElasticLookAheadHooks"


def looking_ahead(*steps):
    """Let all other steps wait for their mean. A single one looks ahead from shared weights, and so is exact."""
    from geartrain.attach.look_ahead import LookAheadLoop

    before_sync = LookAheadLoop.before_sync

    def wait_in_other_steps(look_ahead, *, is_last):
        before_sync(look_ahead, is_last=gt.init().elastic.step not in steps)

    return mock.patch.object(LookAheadLoop, "before_sync", wait_in_other_steps)


def without_provisional_steps():
    """Hold the weights of the last real step, so that a plain loop can imitate the look-ahead."""
    return mock.patch(f"{LOOK_AHEAD}._take_provisional_step", lambda hooks: None)


@pytest.mark.parametrize(
    ("target", "steps"),
    [
        slow(f"{DISPATCHER}.begin_backward", [FAILING_STEP - 1]),
        (f"{LOOK_AHEAD}._send", [FAILING_STEP - 1, FAILING_STEP]),
        pytest.param(f"{DISPATCHER}.prepare_update", [FAILING_STEP], marks=pytest.mark.slow),
        pytest.param(f"{DISPATCHER}.check_update", [FAILING_STEP], marks=pytest.mark.slow),
        pytest.param(f"{PROVIDER}.end_step", [FAILING_STEP], marks=pytest.mark.slow),
    ],
)
def test_an_error_with_a_pending_mean(target, steps, job_server, tmp_path):
    def script(node):
        with looking_ahead(*steps):
            return loop(node, strategy="ddp:delay=1", target=target, has_scaler=True)

    weights, _, other = run_main(script, job_server, tmp_path)
    assert other.rows
    torch.testing.assert_close(weights, loop())


@pytest.mark.parametrize(
    "target", [f"{DISPATCHER}.prepare_update", pytest.param(f"{DISPATCHER}.check_update", marks=pytest.mark.slow)]
)
def test_an_error_while_the_loop_has_the_earlier_mean(target, job_server, tmp_path):
    def script(node):
        with looking_ahead(FAILING_STEP - 1, FAILING_STEP), without_provisional_steps():
            return loop(node, strategy="ddp:delay=1", target=target, has_scaler=True)

    weights, _, other = run_main(script, job_server, tmp_path)
    assert other.rows
    torch.testing.assert_close(weights, loop(stale_step=FAILING_STEP))


def test_a_step_that_is_taken_back_keeps_the_earlier_mean(job_server, tmp_path):
    def script(node):
        target = "geartrain.attach.fallback.Fallback.check"
        with looking_ahead(FAILING_STEP - 1, FAILING_STEP):
            if node.index > 0:
                return loop(node, strategy="ddp:delay=1", has_scaler=True)
            with (
                mock.patch("geartrain.attach.fallback.Fallback._are_gradients_final", lambda fallback: False),
                failing(target, lambda: gt.init().elastic.step == FAILING_STEP and _has_synced()),
            ):
                return loop(node, strategy="ddp:delay=1", has_scaler=True)

    weights, _, other = run_main(script, job_server, tmp_path)
    assert other.rows
    torch.testing.assert_close(weights, loop())


def _has_synced():
    from geartrain.attach.registry import ATTACHED_LOOPS

    return any(each.has_synced for each in ATTACHED_LOOPS.loops_of_this_thread())


def run_two_workers(script, server, folder):
    """Return the outcomes of the main node's two workers, and of another node."""
    script = with_two_workers(under_run(script, num_workers=2), first_index=0)
    return run_nodes(script, server, folder, join_step=1, count=3, may_fail=True, num_main_workers=2)


@pytest.mark.parametrize(
    ("target", "workers", "strategy"),
    [
        (f"{DISPATCHER}.on_gradient", [1], "ddp"),
        slow(f"{DISPATCHER}.prepare_update", [0], "ddp"),
        pytest.param(f"{DISPATCHER}.on_gradient", [0, 1], "auto", marks=pytest.mark.slow),
        pytest.param(f"{DDP}.after_backward", [0], "ddp", marks=pytest.mark.slow),
        pytest.param(f"{DISPATCHER}.check_update", [1], "ddp", marks=pytest.mark.slow),
        pytest.param(f"{PROVIDER}.next_share", [1], "ddp", marks=pytest.mark.slow),
        pytest.param(f"{PROVIDER}.end_step", [0, 1], "ddp", marks=pytest.mark.slow),
        pytest.param(f"{DISPATCHER}.begin_backward", [1], "ddp:delay=1", marks=pytest.mark.slow),
    ],
)
def test_the_workers_of_a_main_node_go_on_together(target, workers, strategy, job_server, tmp_path):
    def script(node):
        def is_due():
            return node.index in workers and (job := gt.init().elastic) is not None and job.step >= FAILING_STEP

        with failing(target, is_due), looking_ahead(FAILING_STEP - 1):
            return loop(node, strategy=strategy)

    first, second, other = run_two_workers(script, job_server, tmp_path)
    assert first.error is None and second.error is None, first.error or second.error
    [line] = first.result[1] + second.result[1]
    assert other.rows and "ZeroDivisionError: injected" in line
    torch.testing.assert_close([first.result[0], second.result[0]], [loop()] * 2)


def test_a_worker_does_not_wait_for_one_whose_script_has_failed(job_server, tmp_path):
    def script(node):
        with failing("torch.nn.utils.clip_grad_norm_", lambda: node.index == 1 and gt.init().elastic.step == 6):
            return loop(node)

    launch = with_two_workers(under_run(script, num_workers=2), first_index=0)
    first, second = run_nodes(launch, job_server, tmp_path, join_step=None, may_fail=True)
    assert "RuntimeError" in first.error and "injected" in second.error and not (tmp_path / "node-0/ended").exists()


def test_without_the_permission_of_run_the_error_stays(job_server, tmp_path):
    [main] = run_nodes(
        lambda node: loop(node, strategy="local_sgd", unfreezes_at=1),
        job_server,
        tmp_path,
        count=1,
        join_step=None,
        may_fail=True,
    )
    assert "0.weight was unfrozen" in main.error


# --- unchanged scripts of libraries ---


def record(node, rows, step):
    if node is not None:
        node.on_batch(mock.Mock(step=step), rows)


def num_workers():
    return int(os.environ.get("WORLD_SIZE", "1"))


def with_trainer(node, is_due=lambda step: None, **options):
    import transformers

    from geartrain.integrations.unchanged.transformers import create_trainer, run_trainer

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = make_model()

        def forward(self, labels):
            is_due(trainer.state.global_step)
            record(node, labels, trainer.state.global_step)
            return {"loss": mse_loss(self.layers(INPUTS[labels]), TARGETS[labels])}

    args = transformers.TrainingArguments(
        output_dir="output",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        learning_rate=0.01,
        per_device_train_batch_size=6 // num_workers(),
        gradient_accumulation_steps=2,
        **options,
    )
    arguments = {"model": Model(), "args": args, "train_dataset": [{"labels": row} for row in range(48)]}
    trainer = object.__new__(transformers.Trainer)
    train = transformers.Trainer.train
    if node is None:
        trainer.__init__(**arguments)
        trainer.train()
    else:
        create_trainer(transformers.Trainer.__init__, trainer, **arguments)
        with mock.patch.object(transformers.Trainer, "train", lambda *args: run_trainer(train, *args)):
            trainer.train()
    assert trainer.state.global_step == 12 and not list(Path("output").rglob(".geartrain"))
    return flat_weights(trainer.model)


def with_lightning(node, is_due=lambda step: None, *, is_manual=False, num_loaders=1, schedule=None, **options):
    import lightning

    from geartrain.integrations.unchanged.lightning import fit_with_lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = make_model()
            self.automatic_optimization = not is_manual

        def training_step(self, batch, index):
            rows = batch if num_loaders == 1 else torch.cat(batch)
            is_due(self.global_step)
            if num_loaders == 1 and not options:
                record(node, rows, self.global_step)
            loss = mse_loss(self.layers(INPUTS[rows]), TARGETS[rows])
            self.log("loss", loss)
            if is_manual:
                self.optimizers().zero_grad()
                self.manual_backward(loss)
                self.optimizers().step()
            return loss

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

    accumulation = 1 if is_manual else 2
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=num_workers(),
        max_epochs=3,
        accumulate_grad_batches=1 if schedule else accumulation,
        callbacks=[lightning.pytorch.callbacks.GradientAccumulationScheduler(schedule)] if schedule else [],
        logger=False,
        enable_progress_bar=False,
        **options,
    )
    module = Module()
    loaders = [DataLoader(range(48), 12 // accumulation // num_workers(), shuffle=True) for _ in range(num_loaders)]
    data = loaders[0] if num_loaders == 1 else loaders
    torch.manual_seed(0)
    if node is None:
        trainer.fit(module, data)
    else:
        fit_with_lightning(lightning.Trainer.fit, trainer, module, data)
    assert schedule or trainer.global_step == 12
    return flat_weights(module)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("train", "options"),
    [
        (with_trainer, {}),
        (with_lightning, {}),
        slow(with_lightning, {"is_manual": True}),
    ],
)
def test_a_library_repeats_the_step(train, options, job_server, workdir, tmp_path):
    pytest.importorskip("transformers" if train is with_trainer else "lightning")

    def script(node):
        steps = [0]
        os.environ["GEARTRAIN_STRATEGY"] = "ddp"
        with failing(f"{DDP}.after_backward", lambda: node.index == 0 and steps[-1] >= FAILING_STEP):
            return train(node, steps.append, **options)

    weights, line, other = run_main(script, job_server, tmp_path)
    assert other.rows and f"from step {FAILING_STEP + 1} on" in line
    torch.testing.assert_close(weights, train(None, **options))


@pytest.mark.filterwarnings("ignore")
def test_lightning_goes_on_alone_once_its_accumulation_changes(job_server, workdir, tmp_path):
    pytest.importorskip("lightning")

    def script(node):
        os.environ["GEARTRAIN_STRATEGY"] = "ddp"
        return with_lightning(node, schedule={2: 3})

    weights, line, other = run_main(script, job_server, tmp_path)
    assert other.rows and "from step 17 on, because a callback has changed accumulate_grad_batches" in line
    torch.testing.assert_close(weights, with_lightning(None, schedule={2: 3}))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("train", [with_trainer, pytest.param(with_lightning, marks=pytest.mark.slow)])
def test_a_library_with_two_workers_repeats_the_step(train, job_server, workdir, tmp_path):
    pytest.importorskip("transformers" if train is with_trainer else "lightning")

    def script(node):
        def is_due():
            return node.index == 1 and (job := gt.init().elastic) is not None and job.step >= FAILING_STEP

        os.environ["GEARTRAIN_STRATEGY"] = "ddp"
        if num_workers() > 1:
            os.environ.update(TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")
        with failing(f"{DISPATCHER}.on_gradient", is_due):
            return train(node)

    first, second, other = run_two_workers(script, job_server, tmp_path)
    assert first.error is None and second.error is None, first.error or second.error
    weights, [line] = first.result
    assert other.rows and f"from step {FAILING_STEP + 1} on, because worker 1 has failed" in line
    torch.testing.assert_close(weights, train(None))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("train", [with_trainer, with_lightning])
@pytest.mark.parametrize("hook", ["prepare_update", "end_update", "_sync_gradients"])
def test_a_library_that_looks_ahead(train, hook, job_server, workdir, tmp_path):
    pytest.importorskip("transformers" if train is with_trainer else "lightning")

    def script(node):
        steps = [0]
        os.environ["GEARTRAIN_STRATEGY"] = "ddp:delay=1"
        with (
            failing(f"{DISPATCHER}.{hook}", lambda: node.index == 0 and steps[-1] >= FAILING_STEP),
            looking_ahead(FAILING_STEP - (hook == "_sync_gradients")),
        ):
            return train(node, steps.append)

    weights, _, other = run_main(script, job_server, tmp_path)
    assert other.rows
    torch.testing.assert_close(weights, train(None))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("train", [with_trainer, slow(with_lightning)])
def test_a_library_that_runs_out_of_memory_gets_our_buffers(train, job_server, workdir, tmp_path):
    pytest.importorskip("transformers" if train is with_trainer else "lightning")

    def script(node):
        def allocate(step):
            if node.index == 0 and step >= FAILING_STEP and not Path("ended").exists():
                raise torch.OutOfMemoryError

        os.environ["GEARTRAIN_STRATEGY"] = "ddp"
        return train(node, allocate)

    weights, line, other = run_main(script, job_server, tmp_path)
    assert other.rows and "no memory" in line
    torch.testing.assert_close(weights, train(None))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("train", "options", "reason"),
    [
        (with_trainer, {"auto_find_batch_size": True}, "auto_find_batch_size"),
        (with_lightning, {"num_loaders": 2}, "has several"),
        (with_lightning, {"reload_dataloaders_every_n_epochs": 1}, "reloads"),
    ],
)
def test_what_a_library_cannot_share_runs_as_always(train, options, reason, job_server, workdir, tmp_path):
    pytest.importorskip("transformers" if train is with_trainer else "lightning")
    [main] = run_nodes(under_run(lambda node: train(node, **options)), job_server, tmp_path, count=1, join_step=None)
    weights, [line] = main.result
    assert reason in line
    torch.testing.assert_close(weights, train(None, **options), rtol=0, atol=0)
