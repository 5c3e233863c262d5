"""An autoencoder under Lightning, with a fixed number of devices and mixed precision."""

import inputs
import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader


class Autoencoder(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(16, 8), nn.Tanh())
        self.decoder = nn.Linear(8, 16)

    def training_step(self, batch):
        return nn.functional.mse_loss(self.decoder(self.encoder(batch[0])), batch[0])

    def validation_step(self, batch):
        self.log("loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 1e-2)


lightning.seed_everything(0)
checkpoints = lightning.pytorch.callbacks.ModelCheckpoint("out")
trainer = lightning.Trainer(
    devices=2, precision="bf16-mixed", max_epochs=inputs.EPOCHS, callbacks=[checkpoints], logger=False
)
trainer.fit(
    Autoencoder(),
    DataLoader(inputs.make_samples(16), inputs.BATCH, shuffle=True),
    DataLoader(inputs.make_samples(16, seed=1), inputs.BATCH),
    ckpt_path=inputs.latest_checkpoint("*.ckpt"),
)
