"""A release that lacks a name that we use can be imported and used. Only a training is refused, with its version."""

import importlib.util
import runpy
import sys

import pytest
import torch
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.common.library_releases import UnsupportedReleaseError, explain_missing_names
from geartrain.integrations.unchanged.lightning import fit_with_lightning
from geartrain.integrations.unchanged.transformers import run_trainer
from tests.integrations.test_unchanged_scripts import run_python
from tests.stored.programs import make_model, make_optimizer, make_trainer
from tests.tiers import slow
from tests.trainer.loops import run

MODULES = ["transformers.trainer", "lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer"]
MAIN_NODE = {"GEARTRAIN_JOIN": "invite", "GEARTRAIN_MAIN": "1"}


def write_library(folder, module, source):
    path = folder / f"{module.replace('.', '/')}.py"
    path.parent.mkdir(parents=True)
    path.write_text(source)
    (folder / module.partition(".")[0] / "__init__.py").write_text('__version__ = "99.0"')


@pytest.mark.parametrize(
    "source", ["", "Trainer = None", "class Trainer: ...", "class Trainer:\n    def train(self): ...\n    fit = train"]
)
def test_importing_never_fails(source, tmp_path):
    for module in MODULES:
        write_library(tmp_path, module, source)
    done = run_python(tmp_path, "-c", f"import {', '.join(MODULES)}; print('imported')", **MAIN_NODE)
    assert (done.stdout, done.stderr) == ("imported\n", "")


@pytest.mark.multi
@pytest.mark.extended
@pytest.mark.parametrize(
    ("module", "method"), [slow(MODULES[0], "train"), (MODULES[1], "fit"), (MODULES[2], "renamed_method")]
)
def test_only_the_training_is_refused(module, method, tmp_path):
    source = f"""
import torch
class Trainer:
    def __init__(self): ...
    def predict(self): print("predicted")
    def {method}(self):
        torch.optim.SGD([torch.ones(1)]).step()
        print("trained")
"""
    write_library(tmp_path, module, source)
    script = f"from {module} import Trainer; Trainer().predict(); Trainer().{method}()"
    done = run_python(tmp_path, "-c", script, **MAIN_NODE)
    assert (done.returncode, done.stdout) == (1, "predicted\n")
    assert f"cannot train with {module.partition('.')[0]} 99.0" in done.stderr
    if method != "fit":  # whose handler reads this trainer's options
        done = run_python(tmp_path, "-c", script, **MAIN_NODE, GEARTRAIN_MAY_TRAIN_ALONE="1")
        assert (done.returncode, done.stdout) == (0, "predicted\ntrained\n")
        assert "Training alone" in done.stderr and "99.0" in done.stderr


def refusal(library, name):
    return pytest.raises(UnsupportedReleaseError, match=rf"{library} {sys.modules[library].__version__}: .*{name}")


@pytest.mark.extended
@pytest.mark.parametrize("name", ["_get_output_dir", "_wrap_model", "_load_optimizer_and_scheduler"])
def test_a_trainer_without_a_private_method(name, workdir, monkeypatch):
    pytest.importorskip("transformers")
    from transformers import Trainer

    from geartrain.integrations.transformers import GeartrainTrainer

    monkeypatch.delattr(Trainer, name)
    trainer = make_trainer(GeartrainTrainer, strategy="ddp")
    with refusal("transformers", name):
        run_trainer(GeartrainTrainer.train, trainer)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("owner", "name"),
    [
        ("lightning.pytorch.trainer.connectors.accelerator_connector._AcceleratorConnector", "_lazy_init_strategy"),
        ("lightning.fabric.utilities.seed", "_collect_rng_states"),
    ],
)
def test_lightning_without_a_private_name(owner, name, workdir, monkeypatch):
    lightning = pytest.importorskip("lightning")
    trainer = lightning.Trainer(accelerator="cpu", devices=1, barebones=True, max_steps=1)
    monkeypatch.delattr(f"{owner}.{name}")
    runpy.run_path(importlib.util.find_spec("geartrain.integrations.lightning").origin)  # it can still be imported
    monkeypatch.setenv("GEARTRAIN_JOIN", "invite")

    class Module(lightning.LightningModule):
        def training_step(self, batch): ...
        def configure_optimizers(self): ...

    with refusal("lightning", name):
        fit_with_lightning(lightning.Trainer.fit, trainer, Module(), DataLoader(torch.ones(4, 3)))


@pytest.mark.extended
@pytest.mark.parametrize("name", ["BatchSamplerShard", "DataLoaderStateMixin.begin"])
def test_accelerate_without_a_name(name, monkeypatch):
    loaders = pytest.importorskip("accelerate.data_loader")
    loader = loaders.DataLoaderShard(torch.ones(4, 3), batch_size=2)
    monkeypatch.delattr(f"accelerate.data_loader.{name}")
    model = make_model()

    def worker(ctx):
        with gt.attach(model, make_optimizer(model), strategy="ddp") as job:
            with refusal("accelerate", name.rpartition(".")[2]):
                job.shard(loader)
            job.shard(DataLoader(torch.ones(4, 3)))

    run(worker, 1)


def test_a_mistake_of_the_script_stays_its_own(monkeypatch):
    library = type(sys)("transformers")
    monkeypatch.setitem(sys.modules, "transformers", library)
    with pytest.raises(AttributeError), explain_missing_names():
        print(library.misspelled)
