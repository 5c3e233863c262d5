"""Finds the `config.json` of a Hugging Face model on disk or on the Hub."""

from __future__ import annotations

import importlib.util
import os
from contextlib import suppress
from pathlib import Path

from geartrain.common.errors import ConfigurationError, TaskError, UnknownNameError
from geartrain.common.usercode.trust_policy import check_download_trusted
from geartrain.models.hf_builtin_configs import KNOWN_CONFIGS


def find_config_file(hub_name: str) -> Path:
    """Return the `config.json` for a path, a model folder or a Hub name, downloading it if necessary.

    Raises:
        UnknownNameError: If it is neither cached nor available on the Hub.
    """
    if os.path.isdir(hub_name):
        return Path(hub_name, "config.json")
    if hub_name.endswith(".json") or os.path.exists(hub_name):
        return Path(hub_name)
    if hub_name.startswith("timm/"):
        raise TaskError(f"{hub_name} is a model of timm; give {hub_name.replace('/', ':', 1)}")
    try:
        import huggingface_hub
    except ImportError as error:
        raise missing_transformers_error(f"hf:{hub_name}") from error

    with suppress(OSError, ValueError):
        cached = huggingface_hub.try_to_load_from_cache(hub_name, "config.json")
        if isinstance(cached, str):
            return Path(cached)
    if importlib.util.find_spec("transformers") is None:  # the download would be of no use
        raise missing_transformers_error(f"hf:{hub_name}")
    check_download_trusted(f"the configuration of {hub_name}")
    try:
        return Path(huggingface_hub.hf_hub_download(hub_name, "config.json"))
    except huggingface_hub.errors.GatedRepoError as error:
        raise TaskError(f"{hub_name} is gated; run `hf auth login`, or give hf:path/to/config.json") from error
    except Exception as error:  # the HTTP client has exception types of its own
        known = [*KNOWN_CONFIGS, "hf:CONFIG_FILE", "timm:NAME"]
        raise UnknownNameError("cached or downloadable Hugging Face model", hub_name, known) from error


def missing_transformers_error(model_name: str) -> ConfigurationError:
    """Return the error that says how to install Transformers, which the model needs."""
    return ConfigurationError(
        f"{model_name} needs the package transformers, which is not installed\n"
        "  install it (pip install transformers), or give a preset such as llama3-8b, gpt2 or bert-base"
    )
