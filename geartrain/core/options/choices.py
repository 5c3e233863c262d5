"""The values of options that many strategies have. A strategy can name them without loading the code for layouts."""

from typing import Literal

ActivationCheckpoint = Literal["none", "selective", "full"]
PipelineScheduleName = Literal["gpipe", "1f1b", "interleaved", "zero_bubble"]
FloatDtype = Literal["fp32", "bf16", "fp16"]
