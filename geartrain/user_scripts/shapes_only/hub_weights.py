"""Downloads only the headers of the safetensors files of Hugging Face's Hub, and caches placeholders for them."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from geartrain.common.torch_compat import without_dispatch_modes
from geartrain.user_scripts.shapes_only import storage
from geartrain.user_scripts.shapes_only.checkpoints import SAFETENSORS_DTYPES, write_safetensors_placeholder
from geartrain.user_scripts.shapes_only.operators import MAX_CPU_FLOAT_BYTES

_LENGTH_BYTES = 8
_PARTIAL_CONTENT = 206


def skip_weight_downloads(file_download: Any) -> None:
    """Patch `huggingface_hub.file_download`. Only a sandbox keeps the placeholders out of the user's real cache."""
    download = getattr(file_download, "_download_to_tmp_and_move", None)
    if download is None:
        return

    def download_header_or_file(*args: Any, **options: Any) -> None:
        is_large = (options.get("expected_size") or 0) > MAX_CPU_FLOAT_BYTES
        if is_large and options["filename"].endswith(".safetensors") and not options["destination_path"].exists():
            read = functools.partial(_read_range, options["url_to_download"], options["headers"])
            try:
                write_safetensors_placeholder(options["destination_path"], *_read_shapes(read))
                return
            except (OSError, KeyError):  # a server without ranges, or an unknown dtype
                pass
        download(*args, **options)

    vars(file_download)["_download_to_tmp_and_move"] = download_header_or_file


def _read_range(url: str, headers: dict[str, str], begin: int, end: int) -> bytes:
    from huggingface_hub import get_session

    response = get_session().get(url, headers={**headers, "Range": f"bytes={begin}-{end - 1}"}, timeout=60)
    if response.status_code != _PARTIAL_CONTENT:
        raise OSError(f"a request for a range of bytes got status {response.status_code}")
    return bytes(response.content)


def _read_shapes(read: Callable[[int, int], bytes]) -> tuple[dict[str, Tensor], Any]:
    """Return the tensors and the metadata of a file. Only small integer tensors, such as positions, have values."""
    data_start = _LENGTH_BYTES + int.from_bytes(read(0, _LENGTH_BYTES), "little")
    header = json.loads(read(_LENGTH_BYTES, data_start))
    metadata = header.pop("__metadata__", None)
    tensors = {}
    with without_dispatch_modes():
        for name, entry in header.items():
            like = torch.empty(entry["shape"], dtype=SAFETENSORS_DTYPES[entry["dtype"]], device="meta")
            if not like.is_floating_point() and 0 < like.nbytes <= MAX_CPU_FLOAT_BYTES:
                begin, end = entry["data_offsets"]
                data = bytearray(read(data_start + begin, data_start + end))
                tensors[name] = torch.frombuffer(data, dtype=like.dtype).view(like.shape)
            else:
                tensors[name] = storage.new_placeholder(like, storage.default_value(like), dataless=True)
    return tensors, metadata
