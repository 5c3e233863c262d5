"""Finds the `config.json` of a Hugging Face model on disk or on the Hub."""

from __future__ import annotations

import importlib.util
import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, TaskError, UnknownNameError
from geartrain.common.usercode.trust_policy import check_download_trusted
from geartrain.simulator.models.hf_builtin_configs import KNOWN_CONFIGS, find_builtin_hf_config, find_original
from geartrain.tasks.hf_config_file import read_hf_config

logger = logging.getLogger(__name__)
_originals: dict[str, str] = {}  # of copies that could not be downloaded, which are not tried again


def load_hf_config(hub_name: str) -> Mapping[str, Any]:
    """Return a model's configuration. If a copy of a built-in model cannot be downloaded, warn and use the original."""
    if known := find_builtin_hf_config(_originals.get(hub_name, hub_name)):
        return known.config
    try:
        return read_hf_config(find_config_file(hub_name))
    except UnknownNameError:
        original = find_original(hub_name)
        if original is None:
            raise
    logger.warning("%s could not be downloaded; using the dimensions of %s", hub_name, original)
    _originals[hub_name] = original
    return KNOWN_CONFIGS[original].config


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
        raise _missing_library_error("transformers", f"hf:{hub_name}") from error

    with suppress(OSError, ValueError):
        cached = huggingface_hub.try_to_load_from_cache(hub_name, "config.json")
        if isinstance(cached, str):
            return Path(cached)
    if importlib.util.find_spec("transformers") is None:  # the download would be of no use
        raise _missing_library_error("transformers", f"hf:{hub_name}")
    check_download_trusted(f"the configuration of {hub_name}")
    try:
        return Path(huggingface_hub.hf_hub_download(hub_name, "config.json"))
    except huggingface_hub.errors.GatedRepoError as error:
        raise TaskError(f"{hub_name} is gated; run `hf auth login`, or give hf:path/to/config.json") from error
    except Exception as error:  # the HTTP client has exception types of its own
        advice = "its config.json could not be downloaded; check the name and the network, or give the model's folder"
        raise UnknownNameError("model", hub_name, (), advice) from error


def import_library(package: str, needed_by: str) -> Any:
    """Return an optional package, or raise a `ConfigurationError` that says how to install it."""
    try:
        return importlib.import_module(package)
    except ImportError as error:
        raise _missing_library_error(package, needed_by) from error


def _missing_library_error(package: str, needed_by: str) -> ConfigurationError:
    return ConfigurationError(
        f"{needed_by} needs the package {package}, which is not installed\n"
        f"  install it (pip install {package}), or give a preset without options, such as llama3-8b or resnet50"
    )
