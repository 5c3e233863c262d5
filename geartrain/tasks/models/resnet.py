"""ResNet-18 with basic blocks, and ResNet-50 and ResNet-152 (v1.5) with bottleneck blocks.

    y = relu(x' + conv3x3(relu(conv3x3(x))))                      plain
    y = relu(x' + conv1x1(relu(conv3x3(relu(conv1x1(x))))))       bottleneck
                                                                  x' = x, or a 1x1 convolution of x where shapes change

11,689,512, 25,557,032 and 60,192,808 parameters; 1.8, 4.1 and 11.5 G multiply-adds per image of 224x224x3 in forward.

Source: He, Zhang, Ren, Sun: Deep Residual Learning for Image Recognition (2015, arXiv 1512.03385, table 1, figure 5).
Differs from the paper: it strides in the first 1x1 convolution of a block; most later implementations do in the 3x3.
"""

from __future__ import annotations

from collections import OrderedDict

from torch import Tensor, nn


def _conv_bn(inputs: int, outputs: int, kernel: int, stride: int = 1) -> tuple[nn.Conv2d, nn.BatchNorm2d]:
    conv = nn.Conv2d(inputs, outputs, kernel, stride=stride, padding=kernel // 2, bias=False)
    return conv, nn.BatchNorm2d(outputs)


class BasicBlock(nn.Module):
    """A residual block of two 3x3 convolutions with `width` channels."""

    expansion = 1

    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        self.conv1, self.bn1 = _conv_bn(inputs, width, 3, stride)
        self.conv2, self.bn2 = _conv_bn(width, width, 3)
        self.relu = nn.ReLU(inplace=True)
        needs_projection = stride != 1 or inputs != width
        self.shortcut = nn.Sequential(*_conv_bn(inputs, width, 1, stride)) if needs_projection else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        y = self.bn2(self.conv2(self.relu(self.bn1(self.conv1(x)))))
        y += self.shortcut(x)
        out: Tensor = self.relu(y)
        return out


class Bottleneck(nn.Module):
    """A residual block: 1x1 convolution to `width` channels, 3x3, and 1x1 to `4 * width`."""

    expansion = 4

    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        outputs = width * self.expansion
        self.conv1, self.bn1 = _conv_bn(inputs, width, 1)
        self.conv2, self.bn2 = _conv_bn(width, width, 3, stride)
        self.conv3, self.bn3 = _conv_bn(width, outputs, 1)
        self.relu = nn.ReLU(inplace=True)
        needs_projection = stride != 1 or inputs != outputs
        self.shortcut = nn.Sequential(*_conv_bn(inputs, outputs, 1, stride)) if needs_projection else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        y = self.relu(self.bn1(self.conv1(x)))
        y = self.relu(self.bn2(self.conv2(y)))
        y = self.bn3(self.conv3(y))
        y += self.shortcut(x)
        out: Tensor = self.relu(y)
        return out


def _stage(block: type[BasicBlock | Bottleneck], inputs: int, width: int, depth: int, stride: int) -> nn.Sequential:
    blocks = [block(inputs, width, stride)]
    blocks += [block(width * block.expansion, width, 1) for _ in range(depth - 1)]
    return nn.Sequential(*blocks)


def _resnet(block: type[BasicBlock | Bottleneck], depths: tuple[int, int, int, int], num_classes: int) -> nn.Sequential:
    conv, norm = _conv_bn(3, 64, 7, 2)
    expansion = block.expansion
    return nn.Sequential(
        OrderedDict(
            conv1=conv,
            bn1=norm,
            relu=nn.ReLU(inplace=True),
            pool=nn.MaxPool2d(3, stride=2, padding=1),
            layer1=_stage(block, 64, 64, depths[0], 1),
            layer2=_stage(block, 64 * expansion, 128, depths[1], 2),
            layer3=_stage(block, 128 * expansion, 256, depths[2], 2),
            layer4=_stage(block, 256 * expansion, 512, depths[3], 2),
            mean=nn.AdaptiveAvgPool2d(1),
            flatten=nn.Flatten(),
            fc=nn.Linear(512 * expansion, num_classes),
        )
    )


def resnet18(num_classes: int = 1000) -> nn.Sequential:
    """Build ResNet-18 for inputs of shape `(batch, 3, H, W)`, initialized from the global RNG."""
    return _resnet(BasicBlock, (2, 2, 2, 2), num_classes)


def resnet50(num_classes: int = 1000) -> nn.Sequential:
    """Build ResNet-50, with 16 bottleneck blocks. See `resnet18` for inputs and initialization."""
    return _resnet(Bottleneck, (3, 4, 6, 3), num_classes)


def resnet152(num_classes: int = 1000) -> nn.Sequential:
    """Build ResNet-152, with 50 bottleneck blocks. See `resnet18` for inputs and initialization."""
    return _resnet(Bottleneck, (3, 8, 36, 3), num_classes)
