"""A denoising UNet of Diffusers under Accelerate, with a moving average."""

import inputs
import torch
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.utils import set_seed
from diffusers import DDPMScheduler, EMAModel, UNet2DModel

accelerator = Accelerator(dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True, data_seed=0))
set_seed(0, device_specific=True)
model = UNet2DModel(
    block_out_channels=(8,),
    down_block_types=("DownBlock2D",),
    up_block_types=("UpBlock2D",),
    layers_per_block=1,
    norm_num_groups=2,
)
noise_schedule = DDPMScheduler()
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
loader = torch.utils.data.DataLoader(inputs.make_samples(3, 8, 8), inputs.BATCH, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
average = EMAModel(model.parameters())
accelerator.register_for_checkpointing(average)
first_epoch = 0
if checkpoint := inputs.latest_checkpoint():
    accelerator.load_state(checkpoint)
    average.to(accelerator.device)
    first_epoch = int(checkpoint.split("-")[-1]) + 1

for epoch in range(first_epoch, inputs.EPOCHS):
    loader.set_epoch(epoch)
    for images, _ in loader:
        noise = torch.randn_like(images)
        times = torch.randint(1000, (len(images),), device=images.device)
        predicted = model(noise_schedule.add_noise(images, noise, times), times).sample
        accelerator.backward(torch.nn.functional.mse_loss(predicted, noise))
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        average.step(model.parameters())
    accelerator.save_state(f"out/checkpoint-{epoch}")
accelerator.end_training()
