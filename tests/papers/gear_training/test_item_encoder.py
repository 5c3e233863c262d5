"""Tests of `ItemEncoder`, and of the recommender with a pretrained encoder."""

import copy

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.usercode.trust_policy import treat_code_as_untrusted
from geartrain.compare.saved_task import check_saved_task_is_trusted
from geartrain.core.task.evaluation import evaluate_metrics
from geartrain.tasks.registry import get_task

IDS = torch.tensor([[4, 1, 4], [0, 1, 9]])


@pytest.mark.parametrize("form", [lambda rows: rows, lambda rows: {"input": rows}, lambda rows: rows.__getitem__])
def test_equals_the_module_on_each_items_features(form):
    features = torch.randn(10, 5)
    layer = nn.Linear(5, 3)
    plain = copy.deepcopy(layer)
    batch_sizes = []
    layer.register_forward_hook(lambda _, inputs, output: batch_sizes.append(len(output)))
    encoder = gt.ItemEncoder(layer, form(features))
    encodings = encoder(IDS)
    torch.testing.assert_close(encodings, plain(features[IDS]))
    encodings.square().sum().backward()
    plain(features[IDS]).square().sum().backward()
    torch.testing.assert_close(layer.weight.grad, plain.weight.grad)
    assert batch_sizes == [4]
    assert list(encoder.state_dict()) == ["module.weight", "module.bias"]


def test_batch_norm_keeps_its_statistics_and_dropout_is_on():
    network = nn.Sequential(nn.Conv2d(3, 4, 2), nn.BatchNorm2d(4), nn.Flatten(), nn.Dropout(0.0)).eval()
    images = torch.randn(10, 3, 2, 2)
    expected = network(images)
    encoder = gt.ItemEncoder(network, images)
    assert network[3].training
    torch.testing.assert_close(encoder.train()(torch.tensor([7])), expected[7:8])


@pytest.mark.parametrize(
    "call",
    [
        lambda: gt.ItemEncoder(nn.Linear, torch.ones(10, 2)),
        lambda: gt.ItemEncoder(nn.Identity(), {"input_ids": [[1], [2]]}),
        lambda: gt.ItemEncoder(nn.Identity(), lambda ids: ["text"] * len(ids))(IDS),
        lambda: gt.ItemEncoder(nn.LSTM(2, 2, batch_first=True), torch.ones(10, 3, 2))(IDS),
        lambda: gt.ItemEncoder(nn.Identity(), torch.ones(10, 2), pool=lambda output: output.mean(0))(IDS),
        lambda: gt.ItemEncoder(nn.Identity(), torch.ones(9, 2))(IDS),
        lambda: gt.ItemEncoder(nn.Identity(), {"input": torch.ones(10, 2)})(IDS - 1),
        lambda: gt.ItemEncoder(nn.Identity(), torch.ones(10, 2), chunk_size=0),
        lambda: get_task("packages-recommend:frozen=true"),
    ],
)
def test_invalid_arguments_raise(call):
    with pytest.raises(TaskError):
        call()


def test_saved_run_cannot_download_an_encoder():
    with treat_code_as_untrusted():
        check_saved_task_is_trusted("packages-recommend:min_dependents=50")
        with pytest.raises(ConfigurationError):
            check_saved_task_is_trusted("packages-recommend:min_dependents=50, pretrained =somebody/model")


@pytest.mark.parametrize(("lengths", "width"), [([1, 2, 8], 2), ([0, 2, 8], 8)])
def test_an_empty_text_keeps_its_encoding(lengths, width):
    class Attention(nn.Module):
        def forward(self, values, attention_mask):
            self.width = values.size(1)
            weights = values.masked_fill(~attention_mask, -1e9).softmax(1)  # uniform, if all tokens are masked
            return (weights * values).sum(1, keepdim=True)

    mask = torch.arange(8) < torch.tensor(lengths).unsqueeze(1)
    features = {"values": torch.arange(1.0, 25.0).view(3, 8), "attention_mask": mask}
    encoder = gt.ItemEncoder(Attention(), features)
    torch.testing.assert_close(encoder(torch.arange(2)), Attention()(**features)[:2])
    assert encoder.module.width == width


def tiny_bert():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    return transformers.BertModel(transformers.BertConfig(vocab_size=80, max_position_embeddings=16, **sizes))


def save_tiny_bert(folder):
    bert = tiny_bert()
    bert.save_pretrained(folder)
    characters = "abcdefghijklmnopqrstuvwxyz0123456789"
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *characters, *(f"##{char}" for char in characters)]
    (folder / "vocab.txt").write_text("\n".join(words))
    return bert


@pytest.mark.extended
@pytest.mark.parametrize(
    ("side", "pool", "widths"),
    [
        ("right", lambda output: output.last_hidden_state[:, 0], [3, 5]),
        ("right", lambda output: output.last_hidden_state.mean(1), [16, 16]),
        ("right", lambda output: output.last_hidden_state, [16, 16]),
        ("left", lambda output: output.last_hidden_state[:, -1], [16, 16]),  # BERT's positions are absolute
    ],
)
def test_each_chunk_is_trimmed_unless_that_changes_the_encodings(side, pool, widths):
    bert = tiny_bert()
    mask = torch.arange(16) < torch.tensor([[2], [3], [5], [16]])
    if side == "left":
        mask = mask.flip(1)
    tokens = {"input_ids": torch.arange(64).view(4, 16) * mask, "attention_mask": mask}
    encoder = gt.ItemEncoder(bert, tokens, pool=pool, chunk_size=2).eval()
    expected = pool(bert(**tokens))[:3]
    seen = []
    bert.embeddings.register_forward_hook(lambda _, inputs, output: seen.append(output.size(1)))
    torch.testing.assert_close(encoder(torch.arange(3)), expected)
    assert seen == widths


@pytest.mark.extended
def test_sentence_transformer_gives_its_own_embeddings_and_is_trained(tmp_path):
    library = pytest.importorskip("sentence_transformers")
    save_tiny_bert(tmp_path)
    texts = [f"item {10**power}" for power in range(6)]

    def load():
        options = {"prompts": {"document": "a "}, "default_prompt_name": "document", "truncate_dim": 4}
        return library.SentenceTransformer(str(tmp_path), device="cpu", **options)

    model = load()
    initial = model.encode(texts, convert_to_tensor=True)
    for features in (texts, model.preprocess(texts, prompt="a "), lambda ids: [texts[item] for item in ids]):
        torch.testing.assert_close(gt.ItemEncoder(model, features).eval()(torch.tensor([2, 0])), initial[[2, 0]])

    task = gt.ItemEncoderTask(
        encoder="0",
        model=lambda: nn.Sequential(gt.ItemEncoder(load(), texts), nn.Linear(4, 1)),
        train_data=list(torch.arange(32) % 6),
        loss=lambda model, ids: (model(ids)[:, 0] - ids % 2).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    options = {"workers": 2, "batch": 8, "steps": 2, "engine": "simulated", "cluster": "ethernet-10g"}
    trained = gt.train(task, strategy="cached_gear:accumulate=2", **options).model[0].module
    assert not torch.allclose(trained.encode(texts, convert_to_tensor=True), initial, atol=1e-4)


@pytest.mark.extended
def test_transformer_is_averaged_over_its_unpadded_tokens():
    bert = tiny_bert()
    tokens = torch.tensor([[5, 6, 7], [8, 9, 0]])
    encoder = gt.ItemEncoder(bert, {"input_ids": tokens, "attention_mask": tokens != 0}).eval()
    expected = bert(tokens[1:, :2]).last_hidden_state.mean(1)
    torch.testing.assert_close(encoder(torch.tensor([1, 0]))[:1], expected)


@pytest.mark.extended
def test_an_encoder_that_is_frozen_on_purpose_gives_no_warning():
    features = torch.randn(10, 50, generator=torch.Generator().manual_seed(0))
    task = gt.ItemEncoderTask(
        encoder="0",
        model=lambda: nn.Sequential(gt.ItemEncoder(nn.Linear(50, 4), features), nn.Linear(4, 1)),
        train_data=list(torch.arange(32) % 10),
        loss=lambda model, ids: (model(ids)[:, 0] - ids % 2).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    options = {"workers": 2, "batch": 4, "steps": 2, "engine": "simulated", "cluster": "ethernet-10g"}
    assert not gt.train(task, strategy="cached_gear:accumulate=none", **options).warnings


@pytest.mark.extended
def test_resnet_with_batch_norm_trains_as_under_ddp():
    transformers = pytest.importorskip("transformers")
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic")
    images = torch.randn(10, 3, 4, 4)  # they shrink to one pixel, of which batch norm cannot take statistics
    task = gt.ItemEncoderTask(
        encoder="0",
        model=lambda: nn.Sequential(gt.ItemEncoder(transformers.ResNetModel(config), images), nn.Linear(4, 1)),
        train_data=list(torch.arange(32) % 10),
        loss=lambda model, ids: (model(ids)[:, 0] - ids % 2).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    options = {"workers": 2, "batch": 4, "steps": 2, "engine": "simulated", "cluster": "ethernet-10g"}
    cached = gt.train(task, strategy="cached_gear:ttl=1,accumulate=1", **options)
    torch.testing.assert_close(cached.model.state_dict(), gt.train(task, strategy="ddp", **options).model.state_dict())
    assert not [note for note in cached.notes if "batch norm" in note]


@pytest.mark.extended
def test_pretrained_recommender_starts_like_its_frozen_rival_and_trains_its_encoder(tmp_path):
    bert = save_tiny_bert(tmp_path)
    name = f"packages-recommend:min_dependents=100,pretrained={tmp_path}"
    task = get_task(name)
    frozen = get_task(f"{name},frozen=true")
    table = frozen.build_model(0).items.weight
    assert len(table.unique(dim=0)) > len(table) / 2
    assert not table.requires_grad
    torch.testing.assert_close(task.build_model(0).items.eval()(torch.arange(len(table))), table)
    initial = evaluate_metrics(frozen, frozen.build_model(0))
    assert list(initial) == ["recall", "recall_new"]

    options = {"workers": 2, "batch": 2, "steps": 2, "engine": "simulated", "cluster": "ethernet-10g"}
    trained = gt.train(task, strategy="cached_gear", evaluate=False, **options).model.items.module
    for name, parameter in trained.encoder.layer[0].output.named_parameters():
        before = bert.encoder.layer[0].output.get_parameter(name)
        assert 0 < (parameter - before).abs().max() < 1e-3  # two steps of Adam from the saved weights
