"""Dropout can be turned off while a model stays in training mode."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from geartrain.core.task.dropout import DropoutDisabled


def assert_no_dropout():
    x = torch.randn(2, 3, 4, 4)
    assert nn.Sequential(nn.Dropout(0.9), nn.Dropout2d(0.9), nn.AlphaDropout(0.9))(x).equal(x)
    expected = F.scaled_dot_product_attention(x, x, x, is_causal=True)
    assert F.scaled_dot_product_attention(x, x, x, None, 0.9, True).equal(expected)
    assert F.scaled_dot_product_attention(x, x, x, dropout_p=0.9, is_causal=True).equal(expected)


def test_dropout_is_off_only_inside_the_block():
    with DropoutDisabled():
        assert_no_dropout()
    with pytest.raises(AssertionError):
        assert_no_dropout()
