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
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.attach.elastic.device_room import check_room_for_buffers
from geartrain.pool.environment import ALONE_VARIABLE, END_FILE_VARIABLE
from tests.fake_cuda import memory
from tests.fake_cuda.processes import with_fake_gpu
from tests.script_nodes import run_nodes
from tests.trainer.example_loops import INPUTS, TARGETS, Unattached, flat_weights, make_model

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(300)]

FAILING_STEP = 6


def under_run(script):
    """Give the main node the environment of `geartrain run`, and let it also return its lines about training alone."""

    def run(node):
        if node.index > 0:  # `join` would stop it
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


def loop(node=None, *, strategy="ddp", target=None, unfreezes_at=None, has_scaler=False):
    model = make_model()
    model[0].requires_grad_(unfreezes_at is None)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, enabled=has_scaler)
    job = Unattached()
    step = 0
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
                outputs = model(INPUTS[rows])
                loss = mse_loss(outputs, TARGETS[rows])
                scaler.scale(loss).backward()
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
        f"{DDP}.after_backward",
        f"{DDP}.before_step",
        f"{DDP}.after_step",
        f"{PROVIDER}.next_share",
        *(
            pytest.param(target, marks=pytest.mark.slow)
            for target in [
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
        with failing(f"{verifier}.load_seeded", lambda: node.index == 0), mock.patch(f"{verifier}.logger") as logger:
            return loop(node), str(logger.warning.call_args_list)

    main, other = run_nodes(under_run(script), job_server, tmp_path, join_step=1, may_fail=True)
    (weights, warnings), lines = main.result
    assert not other.rows and not lines and warnings.count("ZeroDivisionError('injected')") == 1
    torch.testing.assert_close(weights, loop())


def test_provisional_weights_and_a_pending_mean(job_server, tmp_path):
    """Only the step before the error has looked ahead, from shared weights, so the result is exact."""

    def script(node):
        from geartrain.attach.look_ahead import LookAheadLoop

        before_sync = LookAheadLoop.before_sync

        def wait_except_once(look_ahead, *, is_last):
            before_sync(look_ahead, is_last=gt.init().elastic.step != FAILING_STEP - 1)

        with mock.patch.object(LookAheadLoop, "before_sync", wait_except_once):
            return loop(node, strategy="ddp:delay=1", target=f"{DISPATCHER}.begin_backward")

    weights, _, other = run_main(script, job_server, tmp_path)
    assert other.rows
    torch.testing.assert_close(weights, loop())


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
        per_device_train_batch_size=6,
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


def with_lightning(node, is_due=lambda step: None, *, is_manual=False, num_loaders=1, **options):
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
        max_epochs=3,
        accumulate_grad_batches=accumulation,
        logger=False,
        enable_progress_bar=False,
        **options,
    )
    module = Module()
    loaders = [DataLoader(range(48), 12 // accumulation, shuffle=True) for _ in range(num_loaders)]
    data = loaders[0] if num_loaders == 1 else loaders
    torch.manual_seed(0)
    if node is None:
        trainer.fit(module, data)
    else:
        fit_with_lightning(lightning.Trainer.fit, trainer, module, data)
    assert trainer.global_step == 12
    return flat_weights(module)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("train", "options"),
    [
        (with_trainer, {}),
        (with_lightning, {}),
        (with_lightning, {"is_manual": True}),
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
@pytest.mark.parametrize("train", [with_trainer, with_lightning])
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
