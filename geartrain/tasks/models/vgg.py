"""VGG-16 (configuration D): thirteen convolutions of 3x3 and three linear layers, biases, no normalisation.

138,357,544 parameters; 15.5 G multiply-adds per image of 224x224x3 in forward.

Source: Simonyan, Zisserman: Very deep convolutional networks for large-scale image recognition (2014, arXiv 1409.1556,
table 1, column D; 138 million in table 2).
"""

from __future__ import annotations

from collections import OrderedDict

from torch import nn

_STAGE_DEPTHS_AND_CHANNELS = (
    (2, 64),
    (2, 128),
    (3, 256),
    (3, 512),
    (3, 512),
)  # convolutions, channels; then half the size


def vgg16(num_classes: int = 1000) -> nn.Sequential:
    """Build VGG-16 for inputs of shape `(batch, 3, 224, 224)`, initialized from the global RNG."""
    features: list[nn.Module] = []
    channels = 3
    for depth, width in _STAGE_DEPTHS_AND_CHANNELS:
        for _ in range(depth):
            features += [nn.Conv2d(channels, width, 3, padding=1), nn.ReLU(inplace=True)]
            channels = width
        features.append(nn.MaxPool2d(2))
    first = (nn.Linear(channels * 7 * 7, 4096), nn.ReLU(inplace=True), nn.Dropout(0.5))
    second = (nn.Linear(4096, 4096), nn.ReLU(inplace=True), nn.Dropout(0.5))
    classifier = nn.Sequential(*first, *second, nn.Linear(4096, num_classes))
    return nn.Sequential(OrderedDict(features=nn.Sequential(*features), flatten=nn.Flatten(), classifier=classifier))
