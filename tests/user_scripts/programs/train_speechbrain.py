"""Audio classification with SpeechBrain's Brain, which wraps each module in its own DDP."""

import os
from functools import partial

import inputs
import speechbrain
import torch
from speechbrain.lobes.features import Fbank
from speechbrain.utils.checkpoints import Checkpointer
from speechbrain.utils.epoch_loop import EpochCounter


class Classifier(speechbrain.Brain):
    def compute_forward(self, batch, stage):
        features = self.modules.features(batch.to(self.device).audio.data)
        return self.modules.head(self.modules.encoder(features / 20).tanh().mean(1))

    def compute_objectives(self, logits, batch, stage):
        return torch.nn.functional.cross_entropy(logits, batch.label)

    def on_stage_end(self, stage, loss, epoch):
        if stage == speechbrain.Stage.VALID:
            self.checkpointer.save_checkpoint(meta={"loss": loss})


def make_dataset(seed):
    samples = enumerate(inputs.make_samples(800, seed=seed))
    records = {str(index): {"audio": audio, "label": label} for index, (audio, label) in samples}
    return speechbrain.dataio.dataset.DynamicItemDataset(records, output_keys=["audio", "label"])


options = {"device": f"cuda:{os.environ['LOCAL_RANK']}", "distributed_backend": "nccl"}
speechbrain.utils.distributed.ddp_init_group(options)
speechbrain.utils.seed_everything(0)
modules = {"encoder": torch.nn.Linear(40, 16), "head": torch.nn.Linear(16, 2)}
epochs = EpochCounter(inputs.EPOCHS)
checkpointer = Checkpointer("out", {**modules, "epochs": epochs})
brain = Classifier({**modules, "features": Fbank()}, partial(torch.optim.Adam, lr=1e-3), {}, options, checkpointer)
brain.fit(
    epochs,
    make_dataset(0),
    make_dataset(1),
    train_loader_kwargs={"batch_size": inputs.BATCH, "shuffle": True},
    valid_loader_kwargs={"batch_size": inputs.BATCH},
)
