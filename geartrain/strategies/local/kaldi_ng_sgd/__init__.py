"""The `kaldi_ng_sgd` strategy."""

from geartrain.strategies.local.kaldi_ng_sgd.strategy import KaldiNGSGD

__all__ = ["KaldiNGSGD"]
