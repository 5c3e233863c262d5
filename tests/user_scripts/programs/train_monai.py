"""Segmentation with MONAI's trainer, UNet and Dice loss."""

import os

import inputs
import monai
import torch
from monai.handlers import CheckpointLoader, CheckpointSaver

torch.distributed.init_process_group("nccl")
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
monai.utils.set_determinism(0)
scans = [{"image": image, "label": (image > 0).float()} for image, _ in inputs.make_samples(1, 8, 8)]
data = monai.data.Dataset(scans, monai.transforms.ScaleIntensityd("image"))
loader = monai.data.DataLoader(data, batch_size=inputs.BATCH, sampler=monai.data.DistributedSampler(data))
network = monai.networks.nets.UNet(2, 1, 1, channels=(4, 8), strides=(2,)).to(device)
network = torch.nn.parallel.DistributedDataParallel(network, device_ids=[device])
optimizer = torch.optim.Adam(network.parameters(), 1e-3)
trainer = monai.engines.SupervisedTrainer(
    device, inputs.EPOCHS, loader, network, optimizer, monai.losses.DiceLoss(sigmoid=True)
)
state = {"network": network, "optimizer": optimizer, "trainer": trainer}
if checkpoint := inputs.latest_checkpoint():
    CheckpointLoader(checkpoint, state, map_location="cpu").attach(trainer)
CheckpointSaver("out", state, save_interval=1).attach(trainer)
trainer.run()
