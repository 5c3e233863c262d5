"""Small programs that store something, and continue from it. They must also run with the releases in `fixtures/`.

Each works in the current folder, and returns its final weights. With `stop`, it ends after that many steps.
"""

import json
import os
import signal
import socket
import sys
import traceback
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import geartrain as gt

BATCH = 4
EPOCHS = 3
STEPS = 12
STOP = 6  # in the middle of an epoch, and of a period
ROWS = torch.arange(48.0).reshape(16, 3).sin()

_initial_bias = 0.0


def make_model():
    model = nn.Linear(3, 2)
    with torch.no_grad():
        model.weight.copy_(torch.arange(6.0).reshape(2, 3).cos())
        model.bias.fill_(_initial_bias)
    return model


def make_optimizer(model):
    return torch.optim.AdamW(model.parameters(), lr=0.05)


def make_scheduler(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def loss_of(model, rows):
    return (model(rows) - rows[:, :2].square()).square().mean()


def weights_of(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).tolist()


def make_task():
    parts = {"model": make_model, "optimizer": make_optimizer, "lr_scheduler": make_scheduler}
    return gt.Task(train_data=ROWS, loss=loss_of, shuffle=False, **parts)


def become_main_node():
    """Join a pool whose server is down, unless the environment names one. The main node then trains alone."""
    global _closed_port
    os.environ["GEARTRAIN_MAIN"] = "1"
    if "GEARTRAIN_JOIN" not in os.environ:
        _closed_port = socket.socket()
        _closed_port.bind(("127.0.0.1", 0))
        invite = gt.Invite(f"127.0.0.1:{_closed_port.getsockname()[1]}", "-" * 24, "desktop", "-")
        os.environ["GEARTRAIN_JOIN"] = invite.encode()


# --- geartrain's own loop ---


def train(strategy, elastic=False, stop=None, resume=False, **options):
    if elastic:
        become_main_node()
        options |= {"join": os.environ["GEARTRAIN_JOIN"], "main": True}
    else:
        options |= {"engine": "simulated", "workers": 2}
    options = {"checkpoint_every": STOP, "out": "run", "progress": False, **options}
    result = gt.train(task=make_task(), strategy=strategy, batch=BATCH, steps=stop or STEPS, resume=resume, **options)
    return weights_of(result.model)


def compare(stop=None, resume=False):
    options = {"workers": 2, "batch": BATCH, "checkpoint_every": STOP, "one_worker_budget": 0, "jobs": 1}
    options |= {"cluster": "cluster.toml", "out": "run", "progress": False}
    run, *_ = gt.compare(task=make_task(), strategies=["ddp"], steps=stop or STEPS, resume=resume, **options).results
    return [loss for _, loss in sorted(run.quality.losses.items())]


def search(resume=False):
    options = {"workers": 2, "batch": 16, "lr_scales": [1], "seeds": 1, "steps": STEPS, "target_loss": 0.6, "jobs": 1}
    options |= {"cluster": "cluster.toml", "out": "run", "progress": False}
    gt.search(task=make_task(), strategies=["ddp"], resume=resume, **options)


# --- a user's loop ---


def own_checkpoints(strategy, elastic=False, stop=None, resume=False):
    """Save `job.state_dict()` on each worker."""

    def worker(ctx=None):
        model = make_model()
        optimizer = make_optimizer(model)
        scheduler = make_scheduler(optimizer)
        job = gt.attach(model, optimizer, strategy=strategy, schedulers=[scheduler], checkpoint_every=0)
        loader = job.shard(DataLoader(ROWS, batch_size=BATCH))
        parts = {"model": model, "optimizer": optimizer, "job": job}
        path = Path(f"rank-{job.ctx.rank}.pt")
        if resume:
            for name, state in torch.load(path).items():
                parts[name].load_state_dict(state)
            assert job.step == STOP
        for _ in job.epochs(EPOCHS):
            for rows in loader:
                take_step(model, optimizer, scheduler, rows)
                if job.step == stop:
                    torch.save({name: part.state_dict() for name, part in parts.items()}, path)
        job.finish()
        return weights_of(model)

    if elastic:
        become_main_node()
        return worker()
    from tests.trainer.loops import run

    return run(worker, 2)[0]


def take_step(model, optimizer, scheduler, rows):
    optimizer.zero_grad()
    loss_of(model, rows).backward()
    optimizer.step()
    scheduler.step()


def script_checkpoints(stop=None, resume=False, **options):
    """Leave the checkpoints to the job, which saves in `.geartrain/` when the script is interrupted."""
    become_main_node()
    sys.argv = ["loop.py"]
    model = make_model()
    optimizer = make_optimizer(model)
    scheduler = make_scheduler(optimizer)
    try:
        with gt.attach(model, optimizer, schedulers=[scheduler], resume=resume, **options) as job:
            loader = job.shard(DataLoader(ROWS, batch_size=BATCH))
            for _ in job.epochs(EPOCHS):
                for rows in loader:
                    assert not resume or job.step >= STOP
                    take_step(model, optimizer, scheduler, rows)
                    if job.step == stop:
                        raise InterruptedError
    except InterruptedError:
        pass
    return weights_of(model)


# --- libraries ---


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = make_model()

    def forward(self, labels):
        return {"loss": loss_of(self.layer, labels)}


def make_trainer(trainer_class, **options):
    import transformers

    model = Regression()
    optimizer = make_optimizer(model)
    args = transformers.TrainingArguments(
        output_dir="output",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        max_steps=STEPS,
        save_steps=STOP,
        max_grad_norm=0,
        per_device_train_batch_size=len(ROWS),  # so that their order does not matter
    )
    rows = [{"labels": row} for row in ROWS]
    return trainer_class(model, args, train_dataset=rows, optimizers=(optimizer, make_scheduler(optimizer)), **options)


def transformers_trainer(strategy, elastic=False, stop=None, resume=False):
    from geartrain.integrations.transformers import GeartrainTrainer

    if elastic:
        become_main_node()
    trainer = make_trainer(GeartrainTrainer, strategy=strategy)
    trainer.train(f"output/checkpoint-{STOP}" if resume else None)
    return weights_of(trainer.model)


def unchanged_script():
    """What `geartrain run` starts. It is killed after its first checkpoint if there is a file `crash`."""
    import transformers

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **options):
            print(f"step {state.global_step}.", flush=True)
            if state.global_step > STOP and os.path.exists("crash"):
                os.kill(os.getpid(), signal.SIGKILL)

    trainer = make_trainer(transformers.Trainer, callbacks=[Steps()])
    trainer.train()
    Path("weights.json").write_text(json.dumps(weights_of(trainer.model)))


def lightning_trainer(strategy, elastic=False, stop=None, resume=False):
    import lightning

    from geartrain.integrations.lightning import GeartrainStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = make_model()

        def training_step(self, rows, index):
            return loss_of(self.layer, rows)

        def on_train_epoch_end(self):
            if self.global_step == stop:
                self.trainer.save_checkpoint("saved.ckpt")

        def configure_optimizers(self):
            optimizer = make_optimizer(self)
            return [optimizer], [{"scheduler": make_scheduler(optimizer), "interval": "step"}]

    if elastic:
        become_main_node()
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        os.environ["MASTER_PORT"] = str(probe.getsockname()[1])
    module = Module()
    options = {"accelerator": "cpu", "devices": 1, "max_epochs": STEPS, "barebones": True}
    trainer = lightning.Trainer(strategy=GeartrainStrategy(strategy), **options)
    trainer.fit(module, DataLoader(ROWS, batch_size=len(ROWS)), ckpt_path="saved.ckpt" if resume else None)
    return weights_of(module)


CASES = {
    "train-ddp": (train, {"strategy": "ddp"}),
    "train-diloco": (train, {"strategy": "diloco:period=4"}),
    "train-delay": (train, {"strategy": "ddp:delay=1"}),
    "train-elastic": (train, {"strategy": "auto", "elastic": True}),
    "compare": (compare, {}),
    "search": (search, {}),
    "job-ddp": (own_checkpoints, {"strategy": "ddp"}),
    "job-diloco": (own_checkpoints, {"strategy": "diloco:period=4"}),
    "job-delay": (own_checkpoints, {"strategy": "ddp:delay=1"}),
    "job-elastic": (own_checkpoints, {"strategy": None, "elastic": True}),
    "script": (script_checkpoints, {}),
    "transformers-diloco": (transformers_trainer, {"strategy": "diloco:period=4"}),
    "transformers-elastic": (transformers_trainer, {"strategy": None, "elastic": True}),
    "lightning-diloco": (lightning_trainer, {"strategy": "diloco:period=4"}),
    "lightning-elastic": (lightning_trainer, {"strategy": None, "elastic": True}),
}


def run_in_fork(case, folder, options):
    """Return the `result` of a case, or its `error`. Joining a job changes a process for good, and imports are slow."""
    global _initial_bias
    program, arguments = CASES[case]
    # A training that starts anew instead of resuming must not give the right result.
    _initial_bias = float(options.get("resume", False) and program not in (compare, search))
    __import__("torch._dynamo")
    __import__("geartrain.trainer.train")
    library = case.partition("-")[0]
    if library in ("transformers", "lightning"):
        __import__(f"geartrain.integrations.{library}")
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        signal.alarm(200)
        os.dup2(2, 1)
        os.chdir(folder)
        try:
            outcome = {"result": program(**arguments | options)}
        except BaseException as error:
            traceback.print_exc()
            outcome = {"error": str(error), "is_clear": isinstance(error, gt.GeartrainError)}
        os.write(writer, json.dumps(outcome).encode())
        os._exit(0)
    os.close(writer)
    os.waitpid(pid, 0)
    with os.fdopen(reader) as file:
        return json.loads(file.read() or '{"error": "it was killed", "is_clear": false}')


if __name__ == "__main__":
    for line in sys.stdin:
        print(json.dumps(run_in_fork(*json.loads(line))), flush=True)
