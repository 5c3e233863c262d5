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

_KernelSize = int | tuple[int, int]
# (kernel, channels) for a convolution with "same" padding, (kernel, channels, stride) for an unpadded one, or a module.
_BranchLayer = tuple[_KernelSize, int] | tuple[_KernelSize, int, int] | nn.Module


class ConcatBranches(nn.Module):
    """Runs parallel branches on one input and concatenates their outputs along the channels."""

    def __init__(self, *paths: nn.Module) -> None:
        super().__init__()
        self.paths = nn.ModuleList(paths)

    def forward(self, x: Tensor) -> Tensor:
        return torch.cat([path(x) for path in self.paths], dim=1)


def _conv(inputs: int, kernel: _KernelSize, outputs: int, stride: int | None = None) -> nn.Sequential:
    padding = "same" if stride is None else "valid"
    conv = nn.Conv2d(inputs, outputs, kernel, stride=stride or 1, padding=padding, bias=False)
    return nn.Sequential(conv, nn.BatchNorm2d(outputs, eps=0.001), nn.ReLU(inplace=True))


def _build_branch(inputs: int, *steps: _BranchLayer) -> nn.Sequential:
    layers: list[nn.Module] = []
    for step in steps:
        if isinstance(step, nn.Module):
            layers.append(step)
        else:
            layers.append(_conv(inputs, *step))
            inputs = step[1]
    return nn.Sequential(*layers)


def _build_block(inputs: int, *paths: list[_BranchLayer]) -> ConcatBranches:
    return ConcatBranches(*(_build_branch(inputs, *steps) for steps in paths))


def _downsampling_pool() -> nn.MaxPool2d:
    return nn.MaxPool2d(3, stride=2)


def _avg_pool() -> nn.AvgPool2d:
    return nn.AvgPool2d(3, stride=1, padding=1)


def _inception_a(inputs: int, pool: int) -> ConcatBranches:
    """Build the Inception block for 35x35 feature maps (Szegedy et al. 2015, figure 5)."""
    return _build_block(inputs, [(1, 64)], [(1, 48), (5, 64)], [(1, 64), (3, 96), (3, 96)], [_avg_pool(), (1, pool)])


def _inception_b(inputs: int) -> ConcatBranches:
    """Build the block that downsamples feature maps from 35x35 to 17x17 (Szegedy et al. 2015, figure 10)."""
    return _build_block(inputs, [(3, 384, 2)], [(1, 64), (3, 96), (3, 96, 2)], [_downsampling_pool()])


def _inception_c(inputs: int, width: int) -> ConcatBranches:
    """Build the Inception block for 17x17 feature maps (Szegedy et al. 2015, figure 6)."""
    return _build_block(
        inputs,
        [(1, 192)],
        [(1, width), ((1, 7), width), ((7, 1), 192)],
        [(1, width), ((7, 1), width), ((1, 7), width), ((7, 1), width), ((1, 7), 192)],
        [_avg_pool(), (1, 192)],
    )


def _inception_d(inputs: int) -> ConcatBranches:
    """Build the block that downsamples from 17x17 to 8x8 (Szegedy et al. 2015, figure 10, with a longer branch)."""
    return _build_block(
        inputs, [(1, 192), (3, 320, 2)], [(1, 192), ((1, 7), 192), ((7, 1), 192), (3, 192, 2)], [_downsampling_pool()]
    )


def _inception_e(inputs: int) -> ConcatBranches:
    """Build the Inception block for 8x8 feature maps (Szegedy et al. 2015, figure 7)."""
    return _build_block(
        inputs,
        [(1, 320)],
        [(1, 384), _parallel_1x3_3x1_convs()],
        [(1, 448), (3, 384), _parallel_1x3_3x1_convs()],
        [_avg_pool(), (1, 192)],
    )


def _parallel_1x3_3x1_convs() -> ConcatBranches:
    return _build_block(384, [((1, 3), 384)], [((3, 1), 384)])


def inception_v3(num_classes: int = 1000) -> nn.Sequential:
    """Build Inception v3 for inputs of shape `(batch, 3, 299, 299)`, initialized from the global RNG."""
    return nn.Sequential(
        OrderedDict(
            stem=_build_branch(
                3, (3, 32, 2), (3, 32, 1), (3, 64), _downsampling_pool(), (1, 80), (3, 192, 1), _downsampling_pool()
            ),
            mixed5b=_inception_a(192, 32),
            mixed5c=_inception_a(256, 64),
            mixed5d=_inception_a(288, 64),
            mixed6a=_inception_b(288),
            mixed6b=_inception_c(768, 128),
            mixed6c=_inception_c(768, 160),
            mixed6d=_inception_c(768, 160),
            mixed6e=_inception_c(768, 192),
            mixed7a=_inception_d(768),
            mixed7b=_inception_e(1280),
            mixed7c=_inception_e(2048),
            mean=nn.AdaptiveAvgPool2d(1),
            flatten=nn.Flatten(),
            dropout=nn.Dropout(0.5),
            fc=nn.Linear(2048, num_classes),
        )
    )
