"""Machines with several GPUs. `nvidia-smi` is a stand-in, and the scripts compute on the CPU or on fake GPUs."""

import os

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.pool.cards import CardUse, card_use_variables, idle_cards, read_card_use, write_card_use
from geartrain.pool.processes import default_num_ranks
from tests.fake_cuda.processes import with_fake_gpu
from tests.pool.machines import Machines

# It picks a card, as many scripts do. It trains until each of the other nodes has had a share.
SCRIPT = """
import os, pathlib, time
os.environ["CUDA_VISIBLE_DEVICES"] = "0"
import torch
import geartrain as gt

seen = pathlib.Path(os.environ["SEEN"])
node = os.environ["MACHINE"] + os.environ["CUDA_VISIBLE_DEVICES"]
with open("started", "x"):
    pass
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gt.attach(model, optimizer)
loader = job.shard(torch.utils.data.DataLoader(torch.randn(1600, 8), batch_size=16))
(seen / node).touch()
helped = set()
for epoch in job.epochs(10_000):
    for batch in loader:
        optimizer.zero_grad()
        (model(batch)[:, 0] - batch.sum(1)).square().mean().backward()
        time.sleep(0.02 * len(batch))
        optimizer.step()
        if job.is_main:
            helped |= {member.id for member in job.ctx.elastic.record.members if member.share}
        if len(helped) == 4:
            break
    else:
        continue
    break
job.finish()
print("trained;")
"""


@pytest.fixture
def cards(tmp_path, monkeypatch):
    """Three cards. Another program computes on the last one."""
    (tmp_path / "tools").mkdir()
    listing = "for i in 0 1 2; do echo \"GPU $i: A100 (UUID: GPU-a$i)\"; echo '  MIG 1g'; done"
    (tmp_path / "tools" / "nvidia-smi").write_text(f'#!/bin/sh\nif [ "$1" = -L ]; then {listing}; else echo GPU-a2; fi')
    (tmp_path / "tools" / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'tools'}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)


@pytest.mark.usefixtures("cards")
@pytest.mark.parametrize(
    ("command", "visible", "expected"),
    [
        ("python train.py", None, 3),
        ("uv run train.py --launcher torchrun", None, 3),
        ("python -m project.train", "0,2", 2),
        ("python train.py", "", 1),
        ("uv run torchrun --nproc-per-node 3 train.py", None, 1),
        ("python -m geartrain train --task my.py", None, 1),
        ("bash train.sh", None, 1),
    ],
)
def test_program_gets_one_rank_per_gpu(monkeypatch, command, visible, expected):
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert default_num_ranks(command.split(), is_program=True) == expected


@pytest.mark.parametrize(
    ("use", "unused"),
    [
        (CardUse(has_memory=[True, False, False]), "46"),
        (CardUse(has_memory=[False, True, False]), "26"),
        (CardUse(has_memory=[True, True, True]), ""),
        (CardUse(picked=["4"], has_memory=[True]), "26"),
        (CardUse(picked=["4", "6"], has_memory=[True, False]), "2"),
        (CardUse(), ""),  # it trains on the CPU
        (CardUse(picked=[]), ""),
        (CardUse(picked=["GPU-a0"], has_memory=[True]), ""),
        (CardUse(picked=["4"], has_memory=[True, False, False]), ""),  # too late to have an effect
        (CardUse(has_memory=[True, False, False], is_distributed=True), ""),
    ],
)
def test_only_cards_that_the_script_certainly_leaves_are_unused(use, unused):
    assert use.unused("246") == list(unused)


@pytest.mark.usefixtures("cards")
def test_a_card_on_which_another_program_computes_is_not_idle():
    assert idle_cards(["1", "2", "GPU-a1", "GPU-a2"], num_own=1) == ["1", "GPU-a1"]


@pytest.mark.parametrize(("computing", "idle"), [("GPU-a1\nGPU-a1", ["1"]), ("GPU-a0\nGPU-a1", [])])
def test_unequal_cards_have_other_numbers_in_cuda(monkeypatch, computing, idle):
    listing = "GPU 0: RTX 3060 (UUID: GPU-a0)\nGPU 1: RTX 4090 (UUID: GPU-a1)\n"  # the script's card 0 is the 4090
    monkeypatch.setattr("geartrain.pool.cards._nvidia_smi", lambda option, *_: listing if option == "-L" else computing)
    monkeypatch.delenv("CUDA_DEVICE_ORDER", raising=False)
    assert idle_cards(["1"], num_own=1) == idle


@pytest.mark.multi
@pytest.mark.extended
def test_a_script_reports_the_card_on_which_it_has_memory(tmp_path):
    def script():
        os.environ.update(card_use_variables(tmp_path / "use"))
        torch.ones(8, device="cuda")
        write_card_use()

    with_fake_gpu(script)
    assert read_card_use(tmp_path / "use") == CardUse(has_memory=[True])


def test_an_attached_model_may_be_evaluated_with_data_parallel():
    model = torch.nn.Linear(2, 1)
    job = gt.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), strategy="ddp")
    assert torch.equal(torch.nn.DataParallel(model)(torch.ones(2)), model(torch.ones(2)))
    job.finish()
    torch.distributed.destroy_process_group()


@pytest.mark.extended
def test_a_trainer_that_uses_data_parallel_names_the_workers_that_keep_its_batch(tmp_path):
    from transformers import TrainingArguments

    from geartrain.integrations.transformers import GeartrainTrainer

    trainer = GeartrainTrainer(torch.nn.Linear(2, 1), TrainingArguments(str(tmp_path), use_cpu=True, report_to=[]))
    trainer.check_can_share()
    trainer.args._n_gpu = 2
    with pytest.raises(StrategyError, match="run --workers 2"):
        trainer.check_can_share()


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("cards")
def test_the_main_script_runs_once_and_every_other_card_is_a_node(tmp_path, monkeypatch):
    (tmp_path / "seen").mkdir()
    monkeypatch.setenv("SEEN", str(tmp_path / "seen"))
    with Machines(tmp_path) as machines:
        invite = machines.run("desktop", "invite", "laptop", "--address", "127.0.0.1:0").invite
        join = machines.start("laptop", "join", invite, MACHINE="laptop", CUDA_VISIBLE_DEVICES="1,2")
        join.wait_for("Connected")
        (machines.folder("desktop") / "loop.py").write_text(SCRIPT)
        run = machines.run("desktop", "run", "--strategy", "ddp", "loop.py", MACHINE="desktop")
        assert sorted(os.listdir(tmp_path / "seen")) == ["desktop0", "desktop1", "laptop1", "laptop2"]
        assert run.output.count("trained;") == 1
        assert not list(tmp_path.glob("desktop-pool/machines/*/jobs"))
