"""The saved folder holds all that was trained."""

import math
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import nn

from geartrain.checkpoint.barrier import CheckpointBarrier
from geartrain.checkpoint.final_model import (
    atomic_output_folder,
    export_model,
    load_final_weights,
    read_final_weights,
    save_model,
    write_final_weights,
    write_unsharded_weights,
)
from geartrain.checkpoint.serialization import RebuiltTensor
from geartrain.common.errors import ConfigurationError, OutputError, RunError
from geartrain.common.storage import is_remote, list_files
from geartrain.core.model.checksum import tensor_checksum
from tests.checkpoint.parts import scalar
from tests.core.task.parts import INPUTS, make_task, network, sgd
from tests.trainer.ranks import Ranks


def test_adapter_folder_keeps_unfrozen_weights_and_running_statistics(tmp_path):
    peft = pytest.importorskip("peft")
    task = make_task(model=lambda: network(nn.BatchNorm1d(8)))
    model = peft.get_peft_model(task.build_model(0), peft.LoraConfig(target_modules=["0"], modules_to_save=["3"]))
    model.get_base_model()[1].requires_grad_()
    model(INPUTS).square().mean().backward()
    sgd(model).step()

    save_model(task, model, tmp_path)

    loaded = peft.PeftModel.from_pretrained(task.build_model(0), tmp_path)
    torch.testing.assert_close(loaded.eval()(INPUTS), model.eval()(INPUTS))


@pytest.mark.slow
@pytest.mark.parametrize("is_wrapped", [True, False])
def test_adapter_includes_frozen_weights_that_were_not_pretrained(is_wrapped, tmp_path):
    peft = pytest.importorskip("peft")
    transformers = pytest.importorskip("transformers")
    config = transformers.BertConfig(vocab_size=8, hidden_size=12, intermediate_size=8, num_hidden_layers=1)
    transformers.BertForMaskedLM(config).save_pretrained(tmp_path / "base")
    load = transformers.BertForSequenceClassification.from_pretrained

    def build():
        model = load(tmp_path / "base")
        if is_wrapped:
            return peft.get_peft_model(model, peft.LoraConfig())
        model.add_adapter(peft.LoraConfig())
        return model

    task = make_task(model=build)
    model = task.build_model(0).eval()
    save_model(task, model, tmp_path / "saved")

    tokens = torch.arange(8).view(1, 8)
    torch.testing.assert_close(load(tmp_path / "saved")(tokens).logits, model(tokens).logits)
    assert not any("embeddings" in name for name in peft.load_peft_weights(str(tmp_path / "saved")))


def make_worker(model):
    return SimpleNamespace(model=model, averaged_state_dict=model.state_dict)


def test_selected_weights_of_all_stages_are_collected(tmp_path):
    def main(ctx):
        model = nn.ParameterDict({f"stage{ctx.rank}": scalar(ctx.rank), "tied": scalar(math.inf)})
        worker = make_worker(model)
        worker.model = nn.ParameterDict({**model, "placeholder": scalar(math.nan)})
        write_final_weights(ctx, worker, tmp_path, lambda weights: {**weights, "frozen": RebuiltTensor("digest")})

    Ranks(2).run(main)
    assert read_final_weights(tmp_path) == {
        "stage0": 0,
        "stage1": 1,
        "tied": math.inf,
        "frozen": RebuiltTensor("digest"),
    }


@pytest.mark.parametrize(("name", "value"), [("bias", math.nan), ("running_mean", math.nan), ("running_var", math.inf)])
def test_model_that_cannot_be_evaluated_is_not_written(name, value, tmp_path):
    model = nn.BatchNorm1d(2)
    model.state_dict()[name][1] = value
    with pytest.raises(RunError, match=name):
        write_final_weights(Ranks(1).contexts[0], make_worker(model), tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_model_is_not_completed_without_the_shards_of_a_lost_worker(tmp_path):
    ranks = Ranks(2)

    def main(ctx):
        if ctx.rank == 0:
            write_final_weights(ctx, make_worker(nn.Linear(1, 1)), tmp_path)
        else:
            barrier = CheckpointBarrier(ctx)
            barrier.arrive_and_wait("model parts named", 0, "another part")
            barrier.arrive_and_wait("model shards listed", 0)
            ranks.lose(1)

    with pytest.raises(RunError):
        ranks.run(main)


def test_unsharded_weights_replace_the_earlier_ones(folder):
    for value in (1, 2):
        write_unsharded_weights({f"weight{value}": scalar(value)}, folder / "weights")
    assert read_final_weights(folder / "weights") == {"weight2": 2}


def test_omitted_weights_come_from_the_new_model_if_it_has_the_same_ones():
    model = nn.ParameterDict({"base": scalar(1), "head": scalar(0)})
    loaded = load_final_weights(model, {"base": RebuiltTensor(tensor_checksum(scalar(1))), "head": scalar(2)})
    assert loaded.state_dict() == {"base": 1, "head": 2}
    assert not loaded.training
    for name, checksum in [("base", "0"), ("base", "z"), ("missing", "0")]:
        with pytest.raises(ConfigurationError):
            load_final_weights(model, {name: RebuiltTensor(checksum), "head": scalar(2)})


def test_exported_model_loads_strictly_and_has_the_assets_of_the_task(tmp_path):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    model[1].bias = model[0].bias
    model[1].weight.data = model[1].weight.data.T
    task = SimpleNamespace(save_assets=lambda folder: (folder / "tokenizer.json").write_text("{}"))
    export_model(task, model, tmp_path / "model")
    file = tmp_path / "model" / "model.safetensors"
    torch.testing.assert_close(load_file(file), model.state_dict())
    assert file.stat().st_mode == (tmp_path / "model" / "tokenizer.json").stat().st_mode


@pytest.mark.filterwarnings("ignore:Validating sparse tensor invariants")  # by `torch.load` of newer releases
@pytest.mark.parametrize("extra", [3, torch.ones(2).to_sparse()])
def test_state_that_safetensors_cannot_hold_is_saved_by_pytorch(extra, tmp_path):
    state = {"weight": scalar(1), "extra": extra}
    save_model(make_task(), SimpleNamespace(state_dict=lambda: state), tmp_path / "new")
    with torch.sparse.check_sparse_tensor_invariants():
        torch.testing.assert_close(torch.load(tmp_path / "new" / "model.pt"), state)


def test_model_that_saves_itself_may_fail_with_an_output_error(tmp_path):
    def fail(folder):
        raise SafetensorError("the disk is full")

    save_model(make_task(), SimpleNamespace(save_pretrained=lambda name: Path(name, "own").touch()), tmp_path)
    assert list(tmp_path.iterdir()) == [tmp_path / "own"]
    with pytest.raises(OutputError):
        save_model(make_task(), SimpleNamespace(save_pretrained=fail), tmp_path)


class Adapted(nn.Module):
    """Saves only its adapter, as the wrapper of PEFT or a model of Transformers does."""

    def __init__(self, is_wrapped):
        super().__init__()
        self.peft_config = {"style": None}
        base = nn.ParameterDict({"pretrained": scalar(1), "random": torch.rand(1), "style": scalar(2)})
        base.requires_grad_(False)
        base["unfrozen"] = scalar(3)
        base["style"].requires_grad_()
        base.register_buffer("running_mean", scalar(4))
        if is_wrapped:
            self.get_base_model = None
            self.prompt = nn.Parameter(scalar(5))
            self.base_model = nn.ModuleDict({"model": nn.ModuleDict({"layer": base})})
        else:
            self.layer = base

    def save_pretrained(self, name):
        folder = Path(name, "style" if hasattr(self, "get_base_model") else "")
        folder.mkdir(exist_ok=True)
        save_file({"adapter": scalar(2)}, folder / "adapter_model.safetensors")


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_adapter_file_gains_exactly_what_the_base_cannot_provide(is_wrapped, tmp_path):
    task = make_task(model=lambda: Adapted(is_wrapped))
    save_model(task, task.build_model(0), tmp_path)
    (file,) = tmp_path.rglob("*.safetensors")
    added = {f"base_model.model.layer.{name}" for name in ("random", "unfrozen", "running_mean")}
    assert load_file(file).keys() == {"adapter", *added}


@pytest.mark.parametrize("shared", [False, True])
def test_output_is_replaced_only_if_the_block_succeeds(shared, folder):
    target = folder / "model"
    for name in ("first", "second"):
        with atomic_output_folder(target, shared=shared) as new:
            assert is_remote(new) == (shared and is_remote(target))
            assert new.is_dir()
            (new / name).write_bytes(b"")
    with pytest.raises(KeyboardInterrupt), atomic_output_folder(target, shared=shared) as new:
        (new / "third").write_bytes(b"")
        raise KeyboardInterrupt
    assert list_files(folder) == [target / ".geartrain-files", target / "second"]


def test_leftover_of_a_killed_run_is_removed_and_a_link_is_not_followed(tmp_path):
    (tmp_path / ".model-backup").mkdir()
    killed = atomic_output_folder(tmp_path / "model")
    killed.__enter__()
    with atomic_output_folder(tmp_path / "model"):
        pass
    assert {path.name for path in tmp_path.iterdir()} == {".model-backup", "model"}
    (tmp_path / "link").symlink_to(tmp_path / "model")
    with pytest.raises(ConfigurationError), atomic_output_folder(tmp_path / "link"):
        pass
