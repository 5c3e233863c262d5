"""What TRL logs on two nodes is what it logs in one process."""

import pytest
import torch

from tests.job_server import start_server
from tests.script_nodes import run_nodes

pytestmark = [
    pytest.mark.newest_torch,
    pytest.mark.multi,
    pytest.mark.extended,
    pytest.mark.timeout(400),
    pytest.mark.filterwarnings("ignore"),  # TRL warns of its own defaults
]

WORDS = ["<pad>", "<end>", *(f"w{number}" for number in range(30))]


def train(name, accumulation, *, is_node):
    import datasets
    import tokenizers
    import transformers
    import trl

    from geartrain.integrations.transformers import GeartrainTrainer

    torch.manual_seed(0)
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: i for i, word in enumerate(WORDS)}, "<pad>"))
    core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, pad_token="<pad>", eos_token="<end>")

    def text():
        return "".join(f" {WORDS[index]}" for index in torch.randint(2, 32, (int(torch.randint(2, 9, ())),))) + " "

    fields = ("chosen", "rejected") if name == "DPO" else ("completion",)
    rows = [{"prompt": text().rstrip(), **{field: text() for field in fields}} for _ in range(32)]
    if name == "KTO":  # some micro-batches have only one kind
        rows = [row | {"label": bool(torch.rand(()) < 0.4)} for row in rows]
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    models = [transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, **sizes)) for _ in range(2)]
    arguments = getattr(trl, f"{name}Config")(
        "output",
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        per_device_train_batch_size=8 // accumulation,
        gradient_accumulation_steps=accumulation,
        max_steps=3,
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        **({"loss_type": "apo_zero_unpaired"} if (name, accumulation) == ("KTO", 1) else {}),  # it can be divided
    )
    options = {"model": models[0], "args": arguments, "processing_class": tokenizer}
    if name != "SFT":
        options["ref_model"] = models[1]
    kind = getattr(trl, f"{name}Trainer")
    if is_node:
        kind = type("Shared", (GeartrainTrainer, kind), {})
        options["strategy"] = "ddp"
    trainer = kind(train_dataset=datasets.Dataset.from_list(rows), **options)
    trainer.train()
    return [*trainer.state.log_history[:3], {"flos": trainer.state.total_flos}]


def test_the_metrics_cover_the_whole_step(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")  # a trainer would report itself
    for name, accumulation in [("DPO", 1), ("SFT", 1), ("SFT", 2), ("KTO", 1), ("KTO", 4)]:
        folder = tmp_path / f"{name}-{accumulation}"
        folder.mkdir()

        def script(node, name=name, accumulation=accumulation):
            return train(name, accumulation, is_node=True)

        with start_server(folder / "server", min_nodes=2) as server:
            main, _ = run_nodes(script, server, folder, join_step=None)
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(folder)
            expected = train(name, accumulation, is_node=False)
        assert "num_tokens" in expected[0]
        for found, entry in zip(main.result, expected, strict=True):
            assert found == pytest.approx(entry, rel=1e-4, abs=1e-5), (name, accumulation)
