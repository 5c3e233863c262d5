"""A vision transformer with timm's prefetching loader, augmentation, loss scaler, schedule and checkpoints."""

import os
from types import SimpleNamespace

import inputs
import timm.data
import timm.optim
import timm.scheduler
import timm.utils
import torch
from torchvision.datasets import FakeData

args = SimpleNamespace()
device = timm.utils.init_distributed_device(args)
timm.utils.random_seed(0, args.rank)
model = timm.create_model("test_vit", img_size=32, depth=1, num_classes=10).to(device)
optimizer = timm.optim.create_optimizer_v2(model, "adamw", lr=1e-3, weight_decay=0.05)
scaler = timm.utils.NativeScaler()
first_epoch = 0
if checkpoint := inputs.latest_checkpoint("last*"):
    first_epoch = timm.models.resume_checkpoint(model, checkpoint, optimizer, scaler)
if args.distributed:
    model = torch.nn.parallel.DistributedDataParallel(model, device_ids=[device])
scheduler = timm.scheduler.CosineLRScheduler(optimizer, inputs.EPOCHS)
data = FakeData(inputs.NUM_SAMPLES, (3, 40, 40))
loader = timm.data.create_loader(
    data, (3, 32, 32), inputs.BATCH, is_training=True, distributed=args.distributed, device=device
)
os.makedirs("out", exist_ok=True)
saver = timm.utils.CheckpointSaver(model, optimizer, amp_scaler=scaler, checkpoint_dir="out")

for epoch in range(first_epoch, inputs.EPOCHS):
    scheduler.step(epoch)
    if args.distributed:
        loader.sampler.set_epoch(epoch)
    for images, labels in loader:
        with torch.autocast("cuda"):
            loss = torch.nn.functional.cross_entropy(model(images), labels, label_smoothing=0.1)
        optimizer.zero_grad()
        scaler(loss, optimizer)
    if timm.utils.is_primary(args):
        saver.save_checkpoint(epoch, metric=epoch)
