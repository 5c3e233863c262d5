"""`msfusion` against masked full models, natively narrower Transformers models and a plain PyTorch implementation."""

import copy
import random

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.flop_counter import FlopCounterMode

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.papers.msfusion.exchange import WeightedSlice, average_overlapping_slices_into
from geartrain.papers.msfusion.neuron_windows import RollingNeuronWindows
from geartrain.papers.msfusion.width_slicing import SubmodelBuilder, SubmodelSlice
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import StepRunner, plain_loop, run, sent_per_step, train
from tests.conformance.tasks import CurveFitTask, IntegerGradTask

IMAGES = torch.randn(16, 3, 4, 4, generator=torch.Generator().manual_seed(0))
TOKENS = torch.arange(10).view(2, 5)
SPREAD_WINDOWS = RollingNeuronWindows(shift=0.02, stagger=True, overlap_rounds=0)


class ResidualCNN(nn.Module):
    def __init__(self, norm=nn.Identity):
        super().__init__()
        self.stem = nn.Conv2d(3, 8, 1)
        self.inner = nn.Conv2d(8, 6, 3, padding=1)
        self.outer = nn.Conv2d(6, 8, 1)
        self.branch = nn.Conv2d(8, 4, 1)
        self.norm = norm(8)
        self.fc = nn.Linear(48, 4)

    def forward(self, images):
        stream = self.stem(images)
        stream = self.norm(stream + self.outer(self.inner(stream).relu_()))
        return self.fc(F.max_pool2d(torch.cat([stream, self.branch(stream)], 1), 2).flatten(1))


def odd_units_submodel(model, inputs):
    slicer = SubmodelBuilder(model, lambda module: module(inputs), [0.5])
    assert not slicer.rejected
    selection = SubmodelSlice(model, {group: torch.arange(1, group.num_units, 2) for group in slicer.groups})
    submodel = slicer.build_submodel(0.5)
    selection.copy_to_submodel(model, submodel)
    return submodel, selection


def test_submodel_equals_masked_full_model_and_merges_back_unchanged():
    model = ResidualCNN()
    original = copy.deepcopy(model.state_dict())
    submodel, selection = odd_units_submodel(model, IMAGES)
    selection.copy_from_submodel(model, submodel)
    torch.testing.assert_close(model.state_dict(), original, rtol=0, atol=0)
    for conv in (model.stem, model.inner, model.outer, model.branch):
        conv.register_forward_hook(lambda module, args, out: out * (torch.arange(out.shape[1]) % 2)[:, None, None])
    torch.testing.assert_close(submodel(IMAGES), model(IMAGES))


def transformers_model(kind, scale, attention):
    hf = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8 * scale, "num_attention_heads": 2 * scale, "num_hidden_layers": 2, "vocab_size": 16}
    sizes |= {"intermediate_size": 12 * scale, "max_position_embeddings": 8, "attn_implementation": attention}
    if kind == "llama":
        return hf.LlamaForCausalLM(hf.LlamaConfig(num_key_value_heads=scale, **sizes))
    if kind == "gpt2":
        return hf.GPT2LMHeadModel(hf.GPT2Config(**sizes))
    if kind == "bert":
        return hf.BertForSequenceClassification(hf.BertConfig(**sizes))
    return hf.ViTForImageClassification(hf.ViTConfig(image_size=4, patch_size=2, **sizes))


@pytest.mark.parametrize("attention", ["sdpa", "eager"])
@pytest.mark.parametrize("kind", ["llama", "gpt2", "bert", "vit"])
def test_submodel_equals_transformers_model_of_half_the_width(kind, attention):
    inputs = IMAGES if kind == "vit" else TOKENS
    submodel, _ = odd_units_submodel(transformers_model(kind, 2, attention), inputs)
    reference = transformers_model(kind, 1, attention)
    reference.load_state_dict(submodel.state_dict())
    torch.testing.assert_close(submodel.eval()(inputs).logits, reference.eval()(inputs).logits)


def test_fused_projection_keeps_same_heads_of_query_key_and_value():
    model = nn.Sequential(nn.Embedding(10, 8), nn.TransformerEncoderLayer(8, 4, 6, batch_first=True), nn.Linear(8, 3))
    _, selection = odd_units_submodel(model, TOKENS)
    assert selection.kept["1.self_attn.in_proj_weight", 0].tolist() == [2, 3, 6, 7, 10, 11, 14, 15, 18, 19, 22, 23]
    assert selection.kept["1.self_attn.out_proj.weight", 1].tolist() == [2, 3, 6, 7]


def test_hard_coded_head_count_is_detected_and_left_whole():
    class FourHeads(nn.Module):
        def forward(self, hidden):
            heads = hidden.view(2, 5, 4, -1).transpose(1, 2)
            return F.scaled_dot_product_attention(heads, heads, heads).transpose(1, 2).flatten(2)

    model = nn.Sequential(nn.Embedding(10, 16), FourHeads(), nn.Linear(16, 6), nn.Linear(6, 2))
    slicer = SubmodelBuilder(model, lambda module: module(TOKENS), [0.5])
    assert [group.num_units for group in slicer.groups] == [6]
    assert "groups the features of 0.weight differently" in slicer.rejected[0]


def test_windows_are_cyclic_cover_the_layer_and_visit_units_equally():
    widths = [2, 4, 6]
    visits = torch.zeros(3, 12)
    for round_index in range(12):
        windows = SPREAD_WINDOWS.neuron_indices_by_worker(12, widths, 1, round_index)
        assert sorted(torch.cat(windows).tolist()) == list(range(12))
        for rank, window in enumerate(windows):
            assert len(window) == widths[rank] and (window.diff() % 12 == 1).all()
            visits[rank, window] += 1
    assert visits.tolist() == [[width] * 12 for width in widths]


def test_windows_cover_as_much_of_the_layer_as_they_can_in_every_round():
    drawn = random.Random(0)
    schedule = RollingNeuronWindows(shift=0.02, stagger=True, overlap_rounds=20)
    for _ in range(500):
        num_units = drawn.randint(1, 64)
        widths = [drawn.randint(1, max(1, num_units // drawn.randint(1, 4))) for _ in range(drawn.randint(1, 10))]
        windows = schedule.neuron_indices_by_worker(num_units, widths, 0, drawn.choice([0, 1, 7, 20]))
        assert len(torch.cat(windows).unique()) == min(num_units, sum(widths))


def test_rounded_widths_still_cover_the_layer():
    model = nn.Sequential(nn.Flatten(), nn.Linear(48, 9), nn.Linear(9, 2))
    assert SubmodelBuilder(model, lambda module: module(IMAGES), [0.25]).build_submodel(0.25)[1].weight.shape[0] == 3


def test_windows_without_stagger_are_the_same():
    shared = RollingNeuronWindows(shift=0.1, stagger=False, overlap_rounds=0)
    assert [window.tolist() for window in shared.neuron_indices_by_worker(10, [2, 2], 0, 3)] == [[3, 4], [3, 4]]


def test_overlap_decays_and_square_matrices_are_fully_trained():
    decaying = RollingNeuronWindows(shift=0, stagger=True, overlap_rounds=2)
    starts = [int(decaying.neuron_indices_by_worker(48, [32, 32], 0, index)[1][0]) for index in range(4)]
    assert starts == [16, 22, 24, 24]
    trained = torch.zeros(16, 16)
    for round_index in range(16):
        rows, columns = (SPREAD_WINDOWS.neuron_indices_by_worker(16, [4] * 4, layer, round_index) for layer in (0, 1))
        for row, column in zip(rows, columns, strict=True):
            trained[row[:, None], column] = 1
    assert trained.all()


def test_average_keeps_agreed_and_untrained_values():
    full = torch.tensor([9.0, 9.0, 9.0, 9.0])
    first = WeightedSlice((torch.tensor([0, 1]),), torch.tensor([0.1, 1.0]), 3.0)
    second = WeightedSlice((torch.tensor([0, 1, 2]),), torch.tensor([0.1, 5.0, 0.7]), 1.0)
    average_overlapping_slices_into(full, [first, second])
    assert torch.equal(full, torch.tensor([0.1, 2.0, 0.7, 9.0]))


def train_masked_round(task, model, previous, mask, batches, contrastive_weight):
    """Train a full-size copy of `model` for two steps with the hidden units outside `mask` zeroed."""
    local = copy.deepcopy(model)
    optimizer = task.build_optimizer(local)
    for _ in range(2):
        inputs, targets = batches.take().data
        hidden, *anchors = (network[:2](inputs) * mask / mask.mean() for network in (local, model, previous))
        logits = torch.stack([F.cosine_similarity(hidden, anchor.detach()) for anchor in anchors], 1) / 0.5
        optimizer.zero_grad()
        (F.mse_loss(local[2](hidden), targets) - contrastive_weight * logits.log_softmax(1)[:, 0].mean()).backward()
        for parameter in local.parameters():
            parameter.grad *= mask.mean()
        optimizer.step()
    return local


@pytest.mark.parametrize("contrastive_weight", [0.0, 1.0])
def test_training_equals_masked_reference_on_all_workers(contrastive_weight):
    task = CurveFitTask(torch.float64, rate=0.1, linear=True)
    model = task.build_model(0)
    loaders = [task.batches(rank, 2, 7, seed=3) for rank in range(2)]
    local = [model, model]
    for round_index in range(3):
        masks = torch.tensor([[1, 1, 1, 1, 0, 0, 0], [1, 0, 0, 1, 1, 1, 1]]).double().roll(round_index, 1)
        local = [train_masked_round(task, model, local[r], masks[r], loaders[r], contrastive_weight) for r in (0, 1)]
        share = 3 * masks[1] / (4 * masks[0] + 3 * masks[1])
        tensors = (network.parameters() for network in (model, *local))
        for full, first, second, weight in zip(*tensors, [share[:, None], share, share, 3 / 7], strict=True):
            full.data = first.data * (1 - weight) + second.data * weight
        for network, mask in zip(local, masks.bool(), strict=True):  # what a worker did not train comes from the mean
            held = [mask[:, None], mask, mask, torch.tensor(True)]
            for own, full, is_held in zip(network.parameters(), model.parameters(), held, strict=True):
                own.data = torch.where(is_held, own.data, full.data)
    strategy = gt.MSFusion(
        width=[4 / 7, 5 / 7], period=2, overlap_rounds=0, contrastive_weight=contrastive_weight, rescale=True
    )
    first, second = train(SIMULATED, strategy, task, 2, steps=6, batch=7)
    torch.testing.assert_close(first["weights"], list(model.parameters()), rtol=0, atol=1e-12)
    assert all(map(torch.equal, first["weights"], second["weights"]))


@pytest.mark.parametrize(("workers", "period", "tolerance"), [(1, 3, 0), (3, 1, 1e-12)])
def test_full_width_equals_plain_sgd(workers, period, tolerance):
    task = CurveFitTask(torch.float64, linear=True)
    results = train(SIMULATED, gt.MSFusion(width=1, period=period, contrastive_weight=0.0), task, workers)
    torch.testing.assert_close(results[0]["weights"], plain_loop(task, steps=4, batch=8), rtol=0, atol=tolerance)


def image_task(model):
    return gt.Task(
        model=model,
        train_data=[(image, index % 4) for index, image in enumerate(IMAGES)],
        loss=lambda module, batch: F.cross_entropy(module(batch[0]), batch[1]),
        optimizer=lambda module: torch.optim.Adam(module.parameters()),
    )


@pytest.mark.parametrize("workers", [2, 4])
def test_flops_fall_with_square_of_width(workers):
    def mlp():
        return nn.Sequential(nn.Flatten(), nn.Linear(48, 64, False), nn.Linear(64, 64, False), nn.Linear(64, 4, False))

    num_weights = (48 + 4) * 64 / workers + 64 * 64 / workers**2
    submodel = SubmodelBuilder(mlp(), lambda module: module(IMAGES), [1 / workers]).build_submodel(1 / workers)
    with FlopCounterMode(display=False) as counter:
        submodel(IMAGES)
    assert counter.get_total_flops() == 2 * len(IMAGES) * num_weights


@pytest.mark.parametrize(("width", "workers"), [(0.25, 3), (0.5, 12), (1.0, 4)])
def test_traffic_follows_the_submodel_and_not_the_number_of_workers(width, workers):
    def mlp():
        return nn.Sequential(nn.Flatten(), nn.Linear(48, 64, False), nn.Linear(64, 64, False), nn.Linear(64, 4, False))

    strategy = gt.MSFusion(width=width, period=1, contrastive_weight=0.0)
    record = run(SIMULATED, StepRunner(strategy, image_task(mlp), 1, workers), workers)
    # Each message of the first half ends with a weight of four bytes.
    mean_bytes = sum(sent.nbytes for sent in sent_per_step(record, 1)) / workers - 4 * (workers - 1)
    submodel_bytes = 4 * ((48 + 4) * 64 * width + (64 * width) ** 2)
    assert mean_bytes < 2 * submodel_bytes
    if width == 1:  # a ring all-reduce
        assert mean_bytes == 2 * (workers - 1) / workers * submodel_bytes


def mean_bytes_per_round(width, workers):
    """Return what a worker sends in a round of a perceptron with two hidden layers of 80, and its sub-model's size."""
    task = image_task(lambda: nn.Sequential(nn.Flatten(), nn.Linear(48, 80), nn.Linear(80, 80), nn.Linear(80, 4)))
    strategy = gt.MSFusion(width=width, period=1, overlap_rounds=0, contrastive_weight=0.0)
    sent = sent_per_step(run(SIMULATED, StepRunner(strategy, task, 2, workers), workers), 2)
    units = round(80 * width)
    return sum(traffic.nbytes for traffic in sent) / workers, 4 * (49 * units + (units + 1) * units + 4 * units + 4)


@pytest.mark.extended
def test_traffic_is_bounded_at_a_fixed_width_and_falls_if_more_workers_train_less():
    """The numbers of the paper's page."""
    fixed = [mean_bytes_per_round(0.25, workers) for workers in (4, 10, 16)]
    narrowing = [mean_bytes_per_round(1 / workers, workers)[0] for workers in (4, 10, 16)]
    assert all(sent < 2 * submodel for sent, submodel in fixed)
    assert [sent for sent, _ in fixed] == pytest.approx([930, 6600, 8400], rel=0.01)
    assert narrowing == pytest.approx([930, 870, 770], rel=0.01)


@pytest.mark.parametrize("workers", [4, 10])
def test_traffic_is_the_least_that_an_exact_average_needs(workers):
    """Summing k copies takes k - 1 transfers, and every later trainer that does not hold the sum needs one more."""
    task = image_task(lambda: nn.Sequential(nn.Flatten(), nn.Linear(48, 32, False), nn.Linear(32, 4, False)))
    strategy = gt.MSFusion(width=0.25, period=1, overlap_rounds=0, contrastive_weight=0.0)
    sent = sent_per_step(run(SIMULATED, StepRunner(strategy, task, 1, workers), workers), 1)
    now, later = (SPREAD_WINDOWS.neuron_indices_by_worker(32, [8] * workers, 0, index) for index in (0, 1))
    transfers = 0
    for unit in range(32):
        trainers = {rank for rank in range(workers) if unit in now[rank]}
        next_trainers = {rank for rank in range(workers) if unit in later[rank]}
        transfers += len(trainers) - 1 + len(next_trainers) - bool(trainers & next_trainers)
    num_weights = sum(traffic.nbytes for traffic in sent) / 4 - (48 + 4) * transfers
    # A weight goes only to the workers whose windows overlap: none of four, and at most four of ten.
    assert 0 <= num_weights <= (0 if workers == 4 else 4 * workers)


@pytest.mark.extended
def test_final_batch_norm_statistics_are_those_of_full_model():
    task = image_task(lambda: ResidualCNN(nn.BatchNorm2d))
    model = gt.train(task, strategy="msfusion:period=2", workers=2, batch=16, steps=3, engine="simulated").model
    stream = model.stem(IMAGES)
    expected = (stream + model.outer(model.inner(stream).relu())).mean((0, 2, 3))
    torch.testing.assert_close(model.norm.running_mean, expected)


def test_unsuitable_model_and_widths_are_rejected():
    with pytest.raises(StrategyError, match="hidden width"):
        gt.MSFusion().check_task(IntegerGradTask(), 2)
    with pytest.raises(StrategyError, match="width="):
        gt.MSFusion(width="0.5+2")
    with pytest.raises(StrategyError, match="3 workers"):
        gt.MSFusion(width=[0.2, 0.3, 0.5]).roles(2)


def test_group_norm_keeps_whole_groups():
    model = nn.Sequential(nn.Conv2d(3, 8, 1), nn.GroupNorm(4, 8), nn.Dropout2d(), nn.Conv2d(8, 2, 1))
    submodel, _ = odd_units_submodel(model, IMAGES)
    torch.testing.assert_close(submodel[:2](IMAGES), model[:2](IMAGES)[:, [2, 3, 6, 7]])


@pytest.mark.parametrize("strategy", [gt.MSFusion(), gt.MsANN()], ids=str)
def test_gradient_hooks_are_rejected_instead_of_dropped(strategy):
    def build_model():
        model = ResidualCNN()
        model.fc.weight.register_hook(torch.zeros_like)
        return model

    with pytest.raises(StrategyError, match="gradient hooks"):
        strategy.check_task(image_task(build_model), 2)


@pytest.mark.extended
def test_evaluating_and_resuming_within_a_round_do_not_change_the_model(tmp_path):
    task = image_task(lambda: ResidualCNN(nn.BatchNorm2d))
    options = {"strategy": "msfusion:period=2", "workers": 2, "batch": 7, "engine": "simulated"}
    gt.train(task, steps=3, evaluate_every=2, out=tmp_path, **options)
    resumed = gt.train(task, steps=4, resume=True, out=tmp_path, **options).model
    expected = gt.train(task, steps=4, **options).model
    torch.testing.assert_close(resumed.state_dict(), expected.state_dict(), rtol=0, atol=0)
