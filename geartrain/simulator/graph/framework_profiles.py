"""Training frameworks as data: the kernels that they fuse, what they overlap, and how fast they run on GPUs.

A profile is a TOML file in `frameworks/`. Its structure follows the framework's source code. Its `timing` and
`measured_runs` are written by `benchmarks/accuracy/fit_frameworks.py`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, fields, replace
from functools import cache, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args

from pydantic import ConfigDict, Field, with_config

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.input_files import read_toml, validate_data
from geartrain.core.framework import FrameworkSpec, parse_framework
from geartrain.core.options.choices import FloatDtype
from geartrain.simulator.workload.spec import Workload

if TYPE_CHECKING:
    from geartrain.strategies.model_parallel.parallel import Parallel

FRAMEWORKS_DIR = Path(__file__).parent / "frameworks"
FusedKernel = Literal[
    "linear", "grad_accumulation", "attention", "softmax", "dropout", "activation", "norm", "loss", "optimizer", "lora"
]
_FUSED_BY_COMPILE: frozenset[FusedKernel] = frozenset({"attention", "softmax", "dropout", "activation", "norm"})
_Ratio = Annotated[float, Field(ge=0.001, le=1000)]


@with_config(ConfigDict(extra="forbid"))
@dataclass(frozen=True, kw_only=True)
class FrameworkTiming:
    """The speed of a framework's training loop relative to microbenchmarks of single kernels and collectives.

    At most five values are fitted for a framework. The others keep these defaults, which are typical of all.

    Attributes:
        matmul_efficiency: Relative throughput of matmuls and convolutions.
        attention_efficiency: Relative throughput of the fused attention kernel.
        memory_efficiency: Relative bandwidth of memory-bound kernels, such as norms, copies and the optimizer.
        collective_efficiency: Relative speed of collectives, which in training also wait for the slowest rank.
        overlap_slowdown: Compute seconds lost per second of overlapped communication, which occupies multiprocessors.
        host_time: Seconds of Python, autograd and launch overhead per kernel.
    """

    matmul_efficiency: _Ratio = 1.0
    attention_efficiency: _Ratio = 0.85
    memory_efficiency: _Ratio = 0.85
    collective_efficiency: _Ratio = 0.8
    overlap_slowdown: Annotated[float, Field(ge=0, le=2)] = 0.2
    host_time: Annotated[float, Field(ge=0, le=1)] = 20e-6


@with_config(ConfigDict(extra="forbid"))
@dataclass(frozen=True, kw_only=True)
class FrameworkProfile:
    """The kernels, buffers and communication of a training framework. The defaults describe geartrain's own worker.

    Profiles that differ only in speed compare equal, so that they share cached step graphs.

    Attributes:
        name, aliases: Names accepted by the `framework` option.
        source: The software that is described.
        validated_on: The models of the measured runs, if they are not typical language model training.
        own_models: Whether it has its own 16-bit models, with fused attention, experts and Mamba layers, instead of
            running those of Transformers.
        fused: Traced operators that the framework replaces; see `geartrain.simulator.graph.kernel_fusion`.
        compile: Whether `torch.compile` fuses the memory-bound operators of each block. Add `fused=loss` if the loss
            is compiled too.
        python_kernels: Whether fused kernels are Triton kernels in Python autograd functions, as in Liger and Unsloth.
            Launching one takes the host about as long as the operators that it replaces.
        attention_kernel: FlashAttention 1 or 2, or the fastest kernel for the device (cuDNN or FlashAttention 3).
        gathers_logits: Whether tensor-parallel ranks all-gather the logits and each compute the whole loss.
        chunks_logits: Whether the fused loss includes the LM head and never holds all logits, like that of Liger.
        reduce_dtype: Dtype of mixed-precision gradients, unless the layout sets one. None means fp32.
        flat_buffers: Whether unsharded parameters and gradients live in persistent flat buffers, which are reduced
            after backward and gathered after the optimizer step. Otherwise `fully_shard` manages them.
        zero_engine: Whether DeepSpeed's ZeRO manages them instead, outside pipelines.
        offloads_parameters: Whether offloading in ZeRO's stage 3 moves the parameters too, besides the optimizer.
        even_shards: Whether, even without flat buffers, a parameter with fewer rows than ranks is sharded without
            padding. This matters for stacked MoE experts.
        dp_overlap: Whether flat buffers are reduced during the last backward and gathered during the first forward.
        tp_overlap: Whether tensor-parallel collectives overlap with the matmuls next to them.
        ep_overlap: Whether interleaved pipelines overlap MoE all-to-alls with the compute of another micro-batch.
        deduplicates_tokens: Whether an MoE token is sent once per destination rank or node instead of once per expert,
            by a kernel that needs no sorted input, as in DeepEP and HybridEP.
        async_input_grad: Whether, even without that, a column-parallel layer's collectives overlap with its backward.
        ring_attention: Whether context parallelism exchanges keys and values while it computes attention.
        synchronizes_microbatches: Whether the host waits for the device before each micro-batch and pipeline pass.
        splits_whole_sequence: Whether sequence and context parallelism extend from the embedding to the LM head and
            across pipeline stages, instead of covering only runs of transformer blocks.
        regathers_sequence: Whether sequence parallelism saves a linear layer's input sharded and all-gathers it again.
        keeps_receive_buffers: Whether a pipeline stage holds receive buffers for all micro-batches.
        shards_experts_over_tp: Whether, with sequence parallelism, MoE experts are spread over `ep * tp` ranks.
        logits_buffers: Number of micro-batches whose logits stay referenced after the loss has been computed.
        keeps_microbatch_gradients: Whether 16-bit gradients are added to the flat buffer only after each backward pass.
        offloads_activations: Whether the tensors that activation checkpointing saves wait in host memory.
        expandable_segments: Whether the allocator can avoid fragmentation, which then counts only for the upper end of
            the memory's range.
        may_use_fsdp1: Whether scripts may use FSDP 1 with reentrant checkpointing. With LoRA, that raises the upper end
            of the memory's range.
        checkpoint_early_stop: Whether recomputation stops at the last tensor that backward needs.
        selective_checkpoint: What selective checkpointing recomputes: all but the linear layers, all but attention
            and every second linear layer, or only attention.
        stage_balance: What pipeline stages get equal shares of: compute time, transformer layers, top-level modules,
            or the weights of linear layers.
        vocab_multiple: Each rank's part of the vocabulary is padded to a multiple of this; 0 means no padding.
        timing: Speed on GPUs.
        time_scale: Factor on all predicted times, from a step time that the user has measured.
        measured_runs: Number of published runs that `timing` rests on. Without any, error ranges are wider.
    """

    name: str
    source: str
    validated_on: str = ""
    aliases: tuple[str, ...] = ()
    own_models: bool = False
    fused: frozenset[FusedKernel] = frozenset()
    compile: bool = False
    python_kernels: bool = False
    attention_kernel: Literal["flash1", "flash2", "fastest"] = "flash2"
    gathers_logits: bool = False
    chunks_logits: bool = False
    reduce_dtype: FloatDtype | None = None
    flat_buffers: bool = False
    zero_engine: bool = False
    offloads_parameters: bool = True
    even_shards: bool = False
    dp_overlap: bool = False
    tp_overlap: bool = False
    ep_overlap: bool = False
    deduplicates_tokens: bool = False
    async_input_grad: bool = False
    ring_attention: bool = False
    synchronizes_microbatches: bool = False
    splits_whole_sequence: bool = False
    regathers_sequence: bool = False
    keeps_receive_buffers: bool = True
    shards_experts_over_tp: bool = False
    logits_buffers: Annotated[int, Field(ge=0)] = 0
    keeps_microbatch_gradients: bool = False
    offloads_activations: bool = False
    expandable_segments: bool = False
    may_use_fsdp1: bool = False
    checkpoint_early_stop: bool = True
    selective_checkpoint: Literal["save_matmuls", "save_alternate_matmuls", "recompute_attention"] = "save_matmuls"
    stage_balance: Literal["time", "layers", "modules", "weights"] = "time"
    vocab_multiple: Annotated[int, Field(ge=0)] = 0
    timing: FrameworkTiming = field(default=FrameworkTiming(), compare=False)
    time_scale: _Ratio = field(default=1.0, compare=False)
    measured_runs: Annotated[int, Field(ge=0)] = field(default=0, compare=False)

    @property
    def is_eager(self) -> bool:
        """Whether the framework runs the same kernels and collectives as geartrain's own worker."""
        return self == load_framework("eager")

    def adapt_workload(self, workload: Workload, casts_parameters: bool = False) -> Workload:
        """Return the step that this framework runs for a workload, in a layout that may cast its parameters."""
        casts = casts_parameters or self.flat_buffers or self.zero_engine
        if workload.retrace and (self.own_models or (casts and workload.autocast)):
            return workload.retrace(self.own_models)
        return workload


@cache
def list_frameworks() -> tuple[str, ...]:
    """Return the names of the built-in framework profiles."""
    return tuple(sorted(path.stem for path in FRAMEWORKS_DIR.glob("*.toml")))


def resolve_framework_name(name: str) -> str:
    """Return the built-in profile with this name or alias, ignoring case and punctuation.

    Raises:
        UnknownNameError: If there is none.
    """
    for known in list_frameworks():
        spellings = [known, *_read_builtin_profile(known).get("aliases", ())]
        if _strip_punctuation(name) in map(_strip_punctuation, spellings):
            return known
    raise UnknownNameError("framework", name, list_frameworks())


@lru_cache(maxsize=256)
def load_framework(framework: str | FrameworkSpec) -> FrameworkProfile:
    """Load a framework profile, and apply its overrides. See `parse_framework` for strings.

    Any field of `FrameworkProfile` or `FrameworkTiming` can be overridden. `fused=a+b` adds fused kernels, and
    `unfused=a+b` removes some.

    Raises:
        ConfigurationError: If the name, the file or an override is invalid.

    Example:
        >>> "norm" in load_framework("torchtitan:compile=true:tp_overlap=true").fused
        True
    """
    spec = parse_framework(framework) if isinstance(framework, str) else framework
    name = spec.name
    if name.endswith(".toml"):
        data = _read_profile_file(Path(name))
    else:
        data = _read_builtin_profile(resolve_framework_name(name))
    for key, value in spec.options.as_dict().items():
        data = _override_profile_field(data, key, value)
    profile = validate_data(FrameworkProfile, data, repr(str(framework)), "framework profile", ConfigurationError)
    if profile.compile:
        profile = replace(profile, fused=profile.fused | _FUSED_BY_COMPILE)
    return profile


def load_framework_for_workload(framework: FrameworkSpec, workload: Workload) -> FrameworkProfile:
    """Load a framework profile without the features that are not modeled for this workload.

    Fused layers are modeled only for 16-bit transformers, and flat buffers only with fp32 master weights.
    """
    profile = load_framework(framework)
    if workload.compute_element_size != 2 or not (workload.tp_pairs or workload.recipe.attention):
        profile = replace(profile, fused=profile.fused & {"optimizer"})
    if not workload.has_master_weights:
        profile = replace(profile, flat_buffers=False, reduce_dtype=None)
    return profile


def framework_for_layout(strategy: Parallel) -> FrameworkSpec:
    """Return the strategy's framework with the options that the step graph needs, but cannot read from the layout."""
    framework = strategy.framework
    if strategy.cpu_offload and strategy.param_shard == "off" and load_framework(framework).zero_engine:
        # The layout of a single worker has no axes, and so does not tell stage 3 from those that keep parameters.
        return framework.with_options(offloads_parameters=False)
    return framework


def _strip_punctuation(name: str) -> str:
    return re.sub(r"[^a-z0-9]", "", name.lower())


@cache
def _read_builtin_profile(name: str) -> dict[str, Any]:
    return _read_profile_file(FRAMEWORKS_DIR / f"{name}.toml")


def _read_profile_file(path: Path) -> dict[str, Any]:
    """Read a framework's TOML file, taking missing fields from the built-in profile that it `extends`."""
    data = read_toml(path, "framework profile", ConfigurationError)
    base = data.pop("extends", None)
    if base is not None and base not in list_frameworks():
        raise UnknownNameError("framework", str(base), list_frameworks())
    inherited = _read_builtin_profile(base) if base else {}
    if "measured_runs" not in data and isinstance(data.get("timing"), dict):  # fitted timing starts from the defaults
        data["timing"] = inherited.get("timing", {}) | data["timing"]
    # A profile inherits neither the names of its base nor the runs that were measured with it.
    return {**inherited, "name": path.stem, "aliases": [], "validated_on": "", "measured_runs": 0, **data}


def _override_profile_field(data: dict[str, Any], key: str, value: Any) -> dict[str, Any]:
    """Return a copy of `data` with one field changed. The original may be a cached built-in profile."""
    timing_keys = [item.name for item in fields(FrameworkTiming)]
    profile_keys = [item.name for item in fields(FrameworkProfile)]
    if key == "fused":
        return {**data, key: [*data.get(key, ()), *value]}
    if key == "unfused":
        for name in value:
            if name not in get_args(FusedKernel):
                raise UnknownNameError("fused kernel", name, get_args(FusedKernel))
        return {**data, "fused": [name for name in data.get("fused", ()) if name not in value]}
    if key in timing_keys:
        return {**data, "timing": {**data.get("timing", {}), key: value}}
    if key not in profile_keys:
        raise UnknownNameError("framework option", key, profile_keys + timing_keys)
    return {**data, key: value}
