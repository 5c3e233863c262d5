"""Inception v3: eleven blocks of parallel paths, many of long thin kernels, without the auxiliary classifier.

    y = [conv1x1(x), conv7x1(conv1x7(conv1x1(x))), ..., conv1x1(mean3x3(x))]         joined along the channels

23,834,568 parameters (with the auxiliary classifier 27,161,264); 5.7 G multiply-adds per image of 299x299x3 in forward.

Source: Szegedy et al.: Rethinking the Inception architecture for computer vision (2015, arXiv 1512.00567, table 1,
figures 5 to 7 and 10), with the sizes of the authors' release in TensorFlow, which are torchvision's too. Differs from
the paper, as they do: blocks on 35x35 keep a 5x5, and the stem has a 1x1 and a second pooling in place of two 3x3.
"""

from __future__ import annotations

from collections import OrderedDict

import torch
from torch import Tensor, nn

from geartrain.models.tracing.preset import Preset, class_loss, image

_Kernel = int | tuple[int, int]
# A convolution's kernel and channels, padded to keep the size; or also its stride, then without padding. Or a module.
_Step = tuple[_Kernel, int] | tuple[_Kernel, int, int] | nn.Module


class Joined(nn.Module):
    """Paths over the same input, joined along the channels."""

    def __init__(self, *paths: nn.Module) -> None:
        super().__init__()
        self.paths = nn.ModuleList(paths)

    def forward(self, x: Tensor) -> Tensor:
        return torch.cat([path(x) for path in self.paths], dim=1)


def _conv(inputs: int, kernel: _Kernel, outputs: int, stride: int | None = None) -> nn.Sequential:
    padding = "same" if stride is None else "valid"
    conv = nn.Conv2d(inputs, outputs, kernel, stride=stride or 1, padding=padding, bias=False)
    return nn.Sequential(conv, nn.BatchNorm2d(outputs, eps=0.001), nn.ReLU(inplace=True))


def _path(inputs: int, *steps: _Step) -> nn.Sequential:
    parts: list[nn.Module] = []
    for step in steps:
        if isinstance(step, nn.Module):
            parts.append(step)
        else:
            parts.append(_conv(inputs, *step))
            inputs = step[1]
    return nn.Sequential(*parts)


def _block(inputs: int, *paths: list[_Step]) -> Joined:
    return Joined(*(_path(inputs, *steps) for steps in paths))


def _halve() -> nn.MaxPool2d:
    return nn.MaxPool2d(3, stride=2)


def _mean() -> nn.AvgPool2d:
    return nn.AvgPool2d(3, stride=1, padding=1)


def _a(inputs: int, pool: int) -> Joined:
    """Figure 5, on 35x35."""
    return _block(inputs, [(1, 64)], [(1, 48), (5, 64)], [(1, 64), (3, 96), (3, 96)], [_mean(), (1, pool)])


def _b(inputs: int) -> Joined:
    """Figure 10, from 35x35 to 17x17."""
    return _block(inputs, [(3, 384, 2)], [(1, 64), (3, 96), (3, 96, 2)], [_halve()])


def _c(inputs: int, width: int) -> Joined:
    """Figure 6, on 17x17."""
    return _block(
        inputs,
        [(1, 192)],
        [(1, width), ((1, 7), width), ((7, 1), 192)],
        [(1, width), ((7, 1), width), ((1, 7), width), ((7, 1), width), ((1, 7), 192)],
        [_mean(), (1, 192)],
    )


def _d(inputs: int) -> Joined:
    """Figure 10 with a long path, from 17x17 to 8x8."""
    return _block(inputs, [(1, 192), (3, 320, 2)], [(1, 192), ((1, 7), 192), ((7, 1), 192), (3, 192, 2)], [_halve()])


def _e(inputs: int) -> Joined:
    """Figure 7, on 8x8."""
    return _block(inputs, [(1, 320)], [(1, 384), _fork()], [(1, 448), (3, 384), _fork()], [_mean(), (1, 192)])


def _fork() -> Joined:
    return _block(384, [((1, 3), 384)], [((3, 1), 384)])


def inception_v3(num_classes: int = 1000) -> nn.Sequential:
    """A new model for images (samples, 3, 299, 299); draws its weights from the global generator."""
    return nn.Sequential(
        OrderedDict(
            stem=_path(3, (3, 32, 2), (3, 32, 1), (3, 64), _halve(), (1, 80), (3, 192, 1), _halve()),
            mixed5b=_a(192, 32),
            mixed5c=_a(256, 64),
            mixed5d=_a(288, 64),
            mixed6a=_b(288),
            mixed6b=_c(768, 128),
            mixed6c=_c(768, 160),
            mixed6d=_c(768, 160),
            mixed6e=_c(768, 192),
            mixed7a=_d(768),
            mixed7b=_e(1280),
            mixed7c=_e(2048),
            mean=nn.AdaptiveAvgPool2d(1),
            flatten=nn.Flatten(),
            dropout=nn.Dropout(0.5),
            fc=nn.Linear(2048, num_classes),
        )
    )


PRESETS = {
    "inception-v3": Preset(
        model=inception_v3,
        example=image(299),
        num_parameters=23_834_568,
        source="Szegedy et al. 2015, arXiv 1512.00567; no auxiliary head, 299x299x3 images, 1,000 classes",
        loss=class_loss,
    ),
}
