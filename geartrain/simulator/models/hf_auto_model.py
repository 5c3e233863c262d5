"""Presets for any model that `transformers` can build, traced on the meta device without weights."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.core.task.meta_model import SkipInitMode
from geartrain.simulator.capture.trace_errors import explain_trace_errors
from geartrain.simulator.models.hf_download import import_library
from geartrain.simulator.models.hf_gpu_kernels import (
    unchunked_expert_sums,
    use_expert_and_mamba_kernels,
    use_flash_attention,
)
from geartrain.simulator.models.tracing.model_preset import (
    ModelPreset,
    check_seq_len,
    example_tokens,
    language_model_loss,
)
from geartrain.simulator.models.tracing.traceable_model import adamw
from geartrain.tasks.hf_config_file import block_hf_hub_requests, build_transformers_config

MAX_DEFAULT_SEQ_LEN = 8192
"""Cap on the default sequence length, since models are rarely trained at their full context length."""

_CONTEXT_LENGTH_KEYS = ("max_position_embeddings", "n_positions", "max_seq_len", "seq_length")
_POSITION_OFFSET = 2  # OPT and BART skip the first rows of their tables
_SEQ_LEN_WITHOUT_CONTEXT_LIMIT = 512  # as T5 was trained

_TRANSCRIPT_TOKENS = 128  # 30 seconds of speech have about 75 words
_SPEECH_TO_TEXT_TYPES = ("whisper",)
_SAMPLING_RATE = 16_000  # of wav2vec 2.0 and its descendants; their configurations do not state it
_CLIP_SECONDS = 10

CONTRASTIVE_TYPES = ("clip", "siglip")
"""The model types whose image and text encoders are both traced."""

_OPTION_NAMES = {
    "num_hidden_layers": "num_layers",
    "num_attention_heads": "num_heads",
    "num_key_value_heads": "num_kv_heads",
    "tie_word_embeddings": "tie_embeddings",
    "n_layer": "num_layers",
    "n_head": "num_heads",
    "n_embd": "hidden_size",
}
"""Configuration keys whose workload option has another name."""


def language_model_preset(values: Mapping[str, Any], source: str, seq_len: int | None = None) -> ModelPreset:
    """Return a preset for a text model's `config.json`. Transformers is imported only when the model is built.

    Every integer and boolean in the configuration is an option. `seq_len` defaults to the context length.
    """
    keys = {}
    options: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, int):
            option = _OPTION_NAMES.get(key, key)
            keys[option] = key
            options[option] = value
    context_length = values.get("max_position_embeddings") or values.get("n_positions") or MAX_DEFAULT_SEQ_LEN
    options["seq_len"] = seq_len or min(context_length, MAX_DEFAULT_SEQ_LEN)
    options["attention"] = ("auto", "fused", "explicit", "padded")
    if any("mamba" in key or "experts" in key for key in values) or "mamba" in values["model_type"]:
        options["fused_layers"] = False

    def model(seq_len: int = 0, attention: str = "auto", fused_layers: bool = False, **overrides: int) -> nn.Module:
        config = _override_config(values, {keys.get(option, option): value for option, value in overrides.items()})
        changed = "".join(f", {option}={value}" for option, value in overrides.items() if value != options.get(option))
        module = _build_model(config, f"the model ({source}{changed})", attention, fused_layers)
        if seq_len:
            check_seq_len(seq_len, _num_positions(module), "see its config.json")
        return module

    return ModelPreset(
        model=model,
        example_input=example_tokens,
        num_parameters=None,
        source=source,
        loss=language_model_loss,
        optimizer=adamw,
        options=options,
        is_transformer=True,
        repeat_blocks=not values.get("is_encoder_decoder"),
        model_type=values["model_type"],
    )


def auto_model_preset(values: Mapping[str, Any], source: str) -> ModelPreset:
    """Return a preset for the `config.json` of a text, image or speech model.

    Of a multimodal LM, it has the language model.

    Raises:
        ConfigurationError: If `transformers` is not installed.
        TaskError: If the configuration is invalid.
    """
    transformers = import_library("transformers", source)
    config = build_transformers_config(values, source)
    text_config: Any = getattr(config, "text_config", None)
    if type(text_config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        text_values = {**text_config.to_dict(), "architectures": None}
        return language_model_preset(text_values, f"{source}, language model only")
    if config.model_type in _SPEECH_TO_TEXT_TYPES:
        return _speech_to_text_preset(values, source, config)
    if config.model_type in CONTRASTIVE_TYPES:
        return _contrastive_preset(values, source, config)
    if _reads_waveform(config):
        return _waveform_preset(values, source)
    if config.model_type.endswith("-encoder-decoder"):
        raise TaskError(f"{source} joins two models; build it in a function, and give path/file.py:function")
    if text_config is not None:
        if type(config) in transformers.MODEL_FOR_ZERO_SHOT_IMAGE_CLASSIFICATION_MAPPING:
            raise TaskError(f"{source} needs both text and images; supply them in a function, as path/file.py:function")
        config = text_config
        source = f"{source}, with text input only"
    preset = language_model_preset(values, source)
    options = dict(preset.options)
    if hasattr(config, "num_channels") and not hasattr(config, "vocab_size"):
        del options["seq_len"]
        options.setdefault("image_size", 224)
        return replace(preset, example_input=_example_image, options=options, repeat_blocks=False)
    options["seq_len"] = min(_context_length(config) or _SEQ_LEN_WITHOUT_CONTEXT_LIMIT, MAX_DEFAULT_SEQ_LEN)
    if type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING:  # some have fewer positions than they state
        with explain_trace_errors(source), torch.device("meta"), SkipInitMode():
            options["seq_len"] = min(options["seq_len"], _num_positions(preset.model()) or MAX_DEFAULT_SEQ_LEN)
    return replace(preset, options=options, repeat_blocks=not config.is_encoder_decoder)


def _speech_to_text_preset(values: Mapping[str, Any], source: str, config: Any) -> ModelPreset:
    """Return a preset whose sample is a clip, padded to the encoder's fixed length, and `text_len` tokens of text."""

    def example(text_len: int, num_mel_bins: int = config.num_mel_bins, **options: Any) -> tuple[Tensor, Tensor]:
        frames = 2 * options.get("max_source_positions", config.max_source_positions)  # a convolution has stride 2
        return torch.empty(1, num_mel_bins, frames), example_tokens(text_len)

    text_len = min(_TRANSCRIPT_TOKENS, config.max_target_positions)
    return _paired_input_preset(values, source, example, text_len, config.max_target_positions)


def _reads_waveform(config: Any) -> bool:
    """Return whether a model is an encoder of raw audio, such as wav2vec 2.0, HuBERT or WavLM."""
    return hasattr(config, "num_feat_extract_layers") and not config.is_encoder_decoder


def _waveform_preset(values: Mapping[str, Any], source: str) -> ModelPreset:
    """Return a preset whose sample is `clip_seconds` of raw audio."""
    # LayerDrop and SpecAugment would make the trace random. Memory must suffice for the steps that drop no layer.
    preset = language_model_preset({**values, "layerdrop": 0.0, "apply_spec_augment": False}, source)
    options = {**preset.options, "clip_seconds": _CLIP_SECONDS}
    del options["seq_len"]

    def model(clip_seconds: int, **overrides: Any) -> nn.Module:
        return preset.model(**overrides)

    def example(clip_seconds: int, **unused_options: Any) -> Tensor:
        return torch.empty(1, clip_seconds * _SAMPLING_RATE)

    return replace(preset, model=model, example_input=example, options=options, repeat_blocks=False)


def _contrastive_preset(values: Mapping[str, Any], source: str, config: Any) -> ModelPreset:
    """Return a preset whose sample is an image and a caption of `text_len` tokens."""
    vision = config.vision_config

    def example(text_len: int, **unused_options: Any) -> tuple[Tensor, Tensor]:
        return _example_image(vision.image_size, vision.num_channels), example_tokens(text_len)

    max_text_len = config.text_config.max_position_embeddings
    return _paired_input_preset(values, source, example, max_text_len, max_text_len)


def _paired_input_preset(
    values: Mapping[str, Any], source: str, example: Callable[..., tuple[Tensor, Tensor]], default: int, limit: int
) -> ModelPreset:
    """Return a preset for a model that reads text beside its main input. `default` and `limit` are of `text_len`."""
    preset = language_model_preset(values, source)
    options = {**preset.options, "text_len": default}
    del options["seq_len"]

    def model(text_len: int, **overrides: Any) -> nn.Module:
        if text_len > limit:
            raise ConfigurationError(f"{source}: text_len={text_len} is too long; give at most {limit}")
        return preset.model(**overrides)

    return replace(preset, model=model, example_input=example, options=options, repeat_blocks=False)


def _context_length(config: Any) -> int | None:
    for key in _CONTEXT_LENGTH_KEYS:
        context_length: int | None = getattr(config, key, None)
        if context_length and context_length > 0:  # -1 means no limit
            return context_length
    return None


def _num_positions(wrapper: Any) -> int | None:
    """Return the most tokens that the model's table of positions covers, or None if it has none.

    Meta tensors check no indices, so a longer sequence would be traced although it cannot run. Rotary and relative
    positions need no table, and work beyond the configured length.
    """
    model = wrapper.model
    length = _context_length(model.config.get_text_config())
    if length is None:
        return None
    token_table = None
    with suppress(NotImplementedError, AttributeError):
        token_table = model.get_input_embeddings().weight
    for module in model.modules():
        if not isinstance(module, nn.Embedding) or module.weight is token_table:
            continue
        if module.num_embeddings == length and module.padding_idx is not None:
            return length - module.padding_idx - 1  # RoBERTa's positions start after that of padding
        if module.num_embeddings in (length, length + _POSITION_OFFSET):
            return length
    if any(buffer.dim() > 1 and length in buffer.shape for buffer in model.buffers()):  # sinusoids or a causal mask
        return length
    return None


def _example_image(image_size: int, num_channels: int = 3, **unused_options: Any) -> Tensor:
    return torch.empty(1, num_channels, image_size, image_size)


def _override_config(values: Mapping[str, Any], changes: Mapping[str, int]) -> dict[str, Any]:
    """Apply `changes` to a configuration. If the depth changes, per-layer settings are cut or repeated to match."""
    changed = {**values, **changes}
    depth = values.get("num_hidden_layers")
    for key, value in values.items():
        is_per_layer = isinstance(value, list | str) and ("layer" in key or "pattern" in key) and len(value) == depth
        if is_per_layer and depth:
            new_depth = changed["num_hidden_layers"]
            changed[key] = (value * -(-new_depth // depth))[:new_depth]
    return changed


def _build_model(values: Mapping[str, Any], source: str, attention: str, fused_layers: bool) -> nn.Module:
    with torch.device("cpu"):  # modules may create tensors when they are imported
        transformers = import_library("transformers", source)
        config = build_transformers_config(values, source)
    config.use_cache = False
    kernel = {"attn_implementation": "eager"} if attention == "explicit" else {}
    with block_hf_hub_requests():
        auto_class = _auto_model_class(transformers, config)
        module = auto_class.from_config(config, trust_remote_code=False, dtype=torch.float32, **kernel)
    if config.model_type in _SPEECH_TO_TEXT_TYPES:
        return _PairedInputWrapper(module, ("input_features", "decoder_input_ids"), "logits")
    if config.model_type in CONTRASTIVE_TYPES:
        return _PairedInputWrapper(module, ("pixel_values", "input_ids"), "logits_per_image")
    if auto_class is transformers.AutoModelForSemanticSegmentation:
        return _SegmentationWrapper(module)
    if auto_class is transformers.AutoModelForDepthEstimation:
        return _DepthWrapper(module)
    if _reads_waveform(config):
        return _TensorOutputWrapper(module)
    if module.main_input_name not in ("input_ids", "pixel_values"):
        raise TaskError(
            f"the model's input is {module.main_input_name!r}, but only text, images, Whisper and encoders like "
            "wav2vec 2.0 are supported; "
            "write a function that returns the model with its inputs, and give path/file.py:function"
        )
    head = module.get_output_embeddings()
    if values.get("tie_word_embeddings") is False and head is not None:
        head.weight = nn.Parameter(torch.empty_like(head.weight))  # T5 unties it only when it loads a checkpoint
    if attention == "fused" and auto_class is transformers.AutoModelForCausalLM and module.is_backend_compatible():
        use_flash_attention(module)
    if fused_layers:
        use_expert_and_mamba_kernels(module)
    vars(module.base_model)["warn_if_padding_and_no_attention_mask"] = lambda *inputs: None  # it reads token ids
    return _TensorOutputWrapper(module, is_padded=attention == "padded")


def _auto_model_class(transformers: Any, config: Any) -> Any:
    """Return the `AutoModel` class with the language-modeling or per-pixel head that the configuration implies."""
    if type(config) in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING and hasattr(config, "text_config"):
        return transformers.AutoModelForImageTextToText
    if config.model_type in _SPEECH_TO_TEXT_TYPES:
        return transformers.AutoModelForSpeechSeq2Seq
    if any(name.endswith("ForSemanticSegmentation") for name in config.architectures or ()):
        return transformers.AutoModelForSemanticSegmentation
    if any(name.endswith("ForDepthEstimation") for name in config.architectures or ()):
        return transformers.AutoModelForDepthEstimation
    if config.is_encoder_decoder:
        has_lm_head = type(config) in transformers.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING
        return transformers.AutoModelForSeq2SeqLM if has_lm_head else transformers.AutoModel
    if config.architectures:
        causal = any(name.endswith(("ForCausalLM", "LMHeadModel")) for name in config.architectures)
    else:
        is_encoder = type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING
        causal = type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING and not is_encoder
    return transformers.AutoModelForCausalLM if causal else transformers.AutoModel


class _PairedInputWrapper(nn.Module):
    """Calls a `transformers` model on an image or a clip and its text, and returns one of its outputs."""

    def __init__(self, module: Any, input_names: tuple[str, str], output_name: str) -> None:
        super().__init__()
        self.model = module
        self.input_names = input_names
        self.output_name = output_name

    def forward(self, signal: Tensor, text: Tensor) -> Tensor:
        inputs = dict(zip(self.input_names, (signal, text), strict=True))
        result: Tensor = self.model(**inputs)[self.output_name]
        return result


class _TensorOutputWrapper(nn.Module):
    """Calls a `transformers` model on its main input and returns its logits, pooled output or last hidden state."""

    def __init__(self, module: Any, is_padded: bool = False) -> None:
        super().__init__()
        self.model = module
        self.is_padded = is_padded

    @property
    def pretrained_model(self) -> Any:
        """The model that PEFT adapts."""
        return self.model

    def forward(self, inputs: Tensor) -> Tensor:
        arguments = {self.model.main_input_name: inputs}
        if self.model.config.is_encoder_decoder:
            arguments["decoder_input_ids"] = inputs
        if self.is_padded:
            arguments["attention_mask"] = (torch.arange(inputs.shape[1], device=inputs.device) > 0).expand_as(inputs)
        with unchunked_expert_sums():
            output = self.model(**arguments)
        result: Tensor = output.get("logits", output.get("pooler_output", output.get("last_hidden_state")))
        return result


class _SegmentationWrapper(_TensorOutputWrapper):
    """Returns logits for each pixel of the input, as Transformers computes them for its loss."""

    def forward(self, inputs: Tensor) -> Tensor:
        logits: Tensor = nn.functional.interpolate(super().forward(inputs), inputs.shape[-2:], mode="bilinear")
        return logits


class _DepthWrapper(_TensorOutputWrapper):
    """Returns the depth of each pixel."""

    def forward(self, inputs: Tensor) -> Tensor:
        depth: Tensor = self.model(pixel_values=inputs).predicted_depth
        return depth
