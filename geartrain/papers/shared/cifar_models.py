"""ResNet-18 and VGG-16 as papers adapt them to CIFAR's 32x32 images, for timing only."""

from __future__ import annotations

from functools import cache

import torch
from torch import nn

from geartrain.simulator.models.tracing.model_preset import classification_loss
from geartrain.simulator.models.tracing.traceable_model import Model, trace_model
from geartrain.simulator.models.workload_options import WorkloadOptions
from geartrain.simulator.workload.spec import Workload
from geartrain.tasks.cifar import cifar_resnet
from geartrain.tasks.models.vgg import vgg16

_NUM_CLASSES = 10


@cache
def cifar_resnet18() -> Workload:
    """Return ResNet-18 with a 3x3 first convolution and no pooling after it: 11.2 million parameters."""
    with torch.device("meta"):
        module = cifar_resnet()
    return _trace(module, "resnet18-cifar")


@cache
def cifar_vgg16() -> Workload:
    """Return VGG-16 with a single linear layer after the convolutions: 14.7 million parameters."""
    with torch.device("meta"):
        module = vgg16()
        module.classifier = nn.Linear(512, _NUM_CLASSES)
    return _trace(module, "vgg16-cifar")


def _trace(module: nn.Module, name: str) -> Workload:
    model = Model(module=module, inputs=[torch.empty(1, 3, 32, 32, device="meta")], loss=classification_loss)
    return trace_model(model, WorkloadOptions(), name=name, source="the usual variant for CIFAR-10")
