"""The fine-tune of docs/train/clusters.md on two nodes at 20 Mbit/s, whose bytes the kernel counts.

The model has the shape of distilgpt2, and random weights. SLOW_LINK_MODEL may name a folder with the real one.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, ROOT, find_examples

pytestmark = [pytest.mark.slow, pytest.mark.emu]

STEPS = 10
ADAPTER_BYTES = 4 * 6 * 8 * (768 + 2304 + 768 + 768 + 2 * (768 + 3072))  # rank 8, on four matrices in six layers
ACTIVATION_BYTES = 4 * 8 * 32 * 768

# Each node is a network namespace with a folder of its own, in which it runs ../job.sh.
TWO_NODES = """
    unshare -n sleep 3600 & second=$!
    trap "kill $second" EXIT
    while [ "$(readlink /proc/$second/ns/net)" = "$(readlink /proc/self/ns/net)" ]; do sleep 0.1; done
    ip link add wire type veth peer name wire netns $second
    export UP='ip link set lo up; ip addr add 10.0.0.$((NODE + 1))/24 dev wire; ip link set wire up
        tc qdisc add dev wire root tbf rate 20mbit burst 32kb latency 100ms; cd node-$NODE; bash ../job.sh'
    NODE=1 nsenter -n -t $second bash -ec "$UP" & job=$!
    NODE=0 bash -ec "$UP"
    wait $job
    awk '/wire:/ {print $2 + $10}' /proc/net/dev > bytes
"""


def run_on_two_nodes(folder: Path, job: str) -> None:
    """Run the shell script `job` in `folder`/node-0 and node-1. The file `bytes` gets what has crossed their link."""
    (folder / "job.sh").write_text(job)
    for node in range(2):
        (folder / f"node-{node}").mkdir(exist_ok=True)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environ = {**os.environ, "PATH": path, "PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "wire"}
    subprocess.run(["unshare", "-rn", "bash", "-ec", TWO_NODES], cwd=folder, env=environ, check=True, timeout=1500)


TRAINER = """
import sys
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, TrainingArguments
from geartrain.integrations.transformers import GeartrainTrainer

config = LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM")
model = get_peft_model(AutoModelForCausalLM.from_pretrained(sys.argv[1]), config)
rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.arange(80 * 32).view(80, 32)]
args = TrainingArguments("runs/lora", max_steps=10, per_device_train_batch_size=4, use_cpu=True, report_to=[])
trainer = GeartrainTrainer(strategy="ddp", model=model, args=args, train_dataset=rows, eval_dataset=rows[:8])
trainer.train()
trainer.evaluate()
trainer.save_model("runs/lora/model")
"""


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    pytest.importorskip("peft")
    if "SLOW_LINK_MODEL" in os.environ:
        return os.environ["SLOW_LINK_MODEL"]
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    folder = tmp_path_factory.mktemp("model")
    GPT2LMHeadModel(GPT2Config(n_layer=6)).save_pretrained(folder)
    tokenizer = Tokenizer(models.WordLevel({"<end>": 0, **{str(n): n + 1 for n in range(100)}}, unk_token="<end>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>").save_pretrained(folder)
    return str(folder)


@pytest.mark.parametrize(
    ("variant", "step_bytes"),
    [("ddp", 2 * ADAPTER_BYTES), ("spp", 2 * ACTIVATION_BYTES), ("trainer", 2 * ADAPTER_BYTES)],
)
def test_the_whole_run_sends_little_more_than_its_steps(variant, step_bytes, model, tmp_path):
    (job,) = [example.source for example in find_examples(PAGES["train/clusters.md"]) if example.name == "slow_link.sh"]
    job = job.replace("node-0", "10.0.0.1").replace("distilbert/distilgpt2", model)
    if variant == "spp":
        job = job.replace("--strategy ddp", "--strategy spp:pp=2").replace("--out runs", "--out ../node-0/runs")
    elif variant == "trainer":
        job = f"{job.partition('-m geartrain')[0]} ../trainer.py {model}"
        (tmp_path / "trainer.py").write_text(TRAINER)
    for node in range(2):
        (tmp_path / f"node-{node}").mkdir()
        (tmp_path / f"node-{node}" / "text.txt").write_text(" ".join(str(n * n % 97) for n in range(4000)))
    run_on_two_nodes(tmp_path, job)
    assert (tmp_path / "node-0/runs/lora/model/adapter_model.safetensors").exists()
    ratio = float((tmp_path / "bytes").read_text()) / (STEPS * step_bytes)
    print(f"{variant}: the whole run sent {ratio:.3f} times the payload of its steps")
    assert 1 <= ratio <= 1.2
