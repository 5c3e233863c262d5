"""Chooses how to shard each module for tensor, context and expert parallelism, and verifies it numerically.

The model's code is not ours, so no split is assumed to be correct. Each one is run on a copy of the model with random
weights, with threads as ranks, and compared with the unsplit module. Tensor parallelism leaves a module that fails
unsplit, with a note. The other kinds raise an error.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace

import torch
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.common.tensor_trees import tensors_in
from geartrain.core.layout import BlockPlan, MeshAxes, ParallelLayout, exclude_axes
from geartrain.core.model.analysis.model_blocks import block_names
from geartrain.core.model.analysis.structure import TensorParallelLinearPair
from geartrain.core.model.analysis.tp_analysis import analyze_tensor_parallelism, is_linear
from geartrain.core.task.definition import Task
from geartrain.core.task.loss import BatchLoss
from geartrain.core.task.loss_group import call_in_loss_group
from geartrain.strategies.model_parallel.layer_sharding.activation_splits import (
    ActivationSplit,
    BatchGatherSplit,
    BatchScatterSplit,
    ContextParallelSplit,
    SequenceParallelSplit,
    calls_attention,
    check_sequence_divisible,
)
from geartrain.strategies.model_parallel.layer_sharding.base import ModuleSplit, first_tensor_argument, seeded_rng
from geartrain.strategies.model_parallel.layer_sharding.experts import EmbeddingTableSplit, ExpertSplit, count_experts
from geartrain.strategies.model_parallel.layer_sharding.sliced_linear import SlicedLinearSplit
from geartrain.strategies.model_parallel.layer_sharding.tensor_parallel import TensorParallelSplit
from geartrain.strategies.model_parallel.layer_sharding.tp_search import (
    common_parent_module,
    search_tp_shardings,
    verify_tp_split,
)
from geartrain.strategies.model_parallel.layer_sharding.verification import (
    SplitMismatchError,
    verify_no_per_sample_randomness,
    verify_same_layers_on_all_ranks,
    verify_sharded_block,
    verify_sharded_loss,
)
from geartrain.strategies.model_parallel.layer_sharding.verification_model import VerificationModel, upcast_to_fp32
from geartrain.strategies.model_parallel.layer_sharding.vocab_parallel import VocabEmbeddingSplit, VocabHeadSplit
from geartrain.strategies.model_parallel.layout.fsdp_units import has_no_empty_shard

VERIFICATION_BATCH_SIZE = 2
"""Number of samples in the batch on which sharded modules are compared with their unsharded originals."""

_LAYER_INDEX = re.compile(r"(?<=\.)\d+(?=\.|$)")

_PARALLELISM_NAMES: dict[type[ModuleSplit], str] = {
    ContextParallelSplit: "context parallelism",
    ExpertSplit: "expert parallelism",
    EmbeddingTableSplit: "sharding of embedding tables",
    SlicedLinearSplit: "slicing of weights",
    BatchScatterSplit: "redistribution of the batch",
}


@dataclass(frozen=True)
class SplitPlan:
    """The numerically verified shardings of a model's modules for one parallel layout.

    Attributes:
        splits: Input of `apply_splits`.
        notes: Sentences for the user about what was left unsplit or split at extra cost.
        expert_params: Axes over which each expert, table or sliced weight is sharded. Its gradient is already summed.
    """

    splits: tuple[ModuleSplit, ...] = ()
    notes: tuple[str, ...] = ()
    expert_params: dict[str, MeshAxes] = field(default_factory=dict)


def uses_intra_layer_parallelism(layout: ParallelLayout) -> bool:
    """Return whether `layout` uses tensor, context or expert parallelism, or slices weights."""
    return any(plan.tensor or plan.context or plan.expert or plan.weight_slices > 1 for plan in layout.plans)


def plan_splits(task: Task, model: nn.Module, layout: ParallelLayout, device: torch.device) -> SplitPlan:
    """Choose and numerically verify each module's sharding for `layout`. Deterministic, and needs no process group.

    Args:
        task: Provides the loss function and an example batch.
        model: Unsplit model, possibly on the meta device. It is neither run nor modified.
        layout: Layout, including its pipeline split points.
        device: Device to verify on.

    Raises:
        StrategyError: If a requested kind of parallelism applies nowhere, or would change the result.
    """
    if not uses_intra_layer_parallelism(layout):
        return SplitPlan()
    batch = task.example_batch(VERIFICATION_BATCH_SIZE).to(device).map(upcast_to_fp32)

    def loss(model: nn.Module) -> Tensor:
        return BatchLoss.from_output(call_in_loss_group(task.batch_loss, model, batch), batch).mean  # without autocast

    def plan() -> SplitPlan:
        probe = VerificationModel(model, loss, device)
        return _SplitPlanner(probe, layout).plan()

    # A new thread is free of the caller's autocast, gradient and dispatch modes, such as the simulator's.
    with seeded_rng(0, device), ThreadPoolExecutor(1) as thread:
        return thread.submit(plan).result()


class _SplitPlanner:
    def __init__(self, probe: VerificationModel, layout: ParallelLayout) -> None:
        self._probe = probe
        self._layout = layout
        self._model = probe.model
        self._notes: list[str] = []
        self._verified = set[ModuleSplit]()
        self._aliases = dict[Tensor, list[str]]()
        for name, parameter in self._model.named_parameters(remove_duplicate=False):
            self._aliases.setdefault(parameter, []).append(name)
        self._blocks: list[str] = []
        for name in block_names(self._model):
            self._blocks += self._submodules_with_uniform_parallelism(name)

    def plan(self) -> SplitPlan:
        # Propose splits from the structure of the model.
        pairs = self._tp_pairs_by_block()
        expert_splits = self._expert_splits()
        vocab_splits = self._vocabulary_splits()
        expert_splits += self._sliced_linear_splits()

        # Verify each on the inputs that its module gets in a forward pass.
        modules = [*self._blocks, *pairs]
        modules += [split.module for split in expert_splits + vocab_splits]
        self._probe.record_module_inputs(dict.fromkeys(modules))
        for split in expert_splits:
            self._verify_split_or_raise(split)
        tensor_splits = self._tensor_parallel_splits(pairs)
        tensor_splits += self._verify_vocab_splits(vocab_splits)
        self._check_tensor_parallelism(tensor_splits)

        # A later split wraps the forward of an earlier one, so this order goes from the inside of a block outward.
        splits = expert_splits + tensor_splits
        splits += self._context_parallel_splits()
        splits += self._batch_redistribution_splits()
        self._check_sequence_lengths(splits)
        splits = self._verify_whole_model(splits)
        return SplitPlan(tuple(splits), tuple(self._notes), self._sharded_parameter_axes(expert_splits))

    def _sharded_parameter_axes(self, splits: Sequence[ModuleSplit]) -> dict[str, MeshAxes]:
        axes = {}
        for split in splits:
            module = self._model.get_submodule(split.module)
            for name, _ in module.named_parameters(split.module, recurse=False):
                is_unsliced_bias = isinstance(split, SlicedLinearSplit) and name.endswith(".bias")
                if not is_unsliced_bias:
                    axes[name] = split.axes
        return axes

    def _submodules_with_uniform_parallelism(self, name: str) -> list[str]:
        """Return the largest modules within `name` that run in forward and are parallelized alike throughout."""
        module = self._model.get_submodule(name)
        parameter_names = dict(module.named_parameters(name))
        if self._probe.calls[name] and self._have_same_parallelism(name, *parameter_names):
            return [name]
        found = []
        for child, _ in module.named_children():
            found += self._submodules_with_uniform_parallelism(f"{name}.{child}")
        return found

    def _have_same_parallelism(self, *names: str) -> bool:
        plans = [self._layout.plan_for(name) for name in names]
        return len({(plan.tensor, plan.context, plan.sequence_parallel) for plan in plans}) == 1

    def _add_note(self, names: Iterable[str], remark: str) -> None:
        """Record a remark for the user about the modules `names`. Repeated layers share one, as in `layers.*.mlp`."""
        patterns = dict.fromkeys(_LAYER_INDEX.sub("*", name, count=1) for name in names)
        listed = []
        previous_parent = ""
        for pattern in patterns:
            listed.append(pattern.removeprefix(f"{previous_parent}."))  # "attention.query, key, value"
            previous_parent = pattern.rpartition(".")[0]
        note = f"{', '.join(listed)}: {remark}"
        if note not in self._notes:
            self._notes.append(note)

    # Tensor and sequence parallelism

    def _tp_pairs_by_block(self) -> dict[str, list[TensorParallelLinearPair]]:
        pairs = dict[str, list[TensorParallelLinearPair]]()
        if not any(plan.tensor for plan in self._layout.plans):
            return pairs
        proposed, _ = analyze_tensor_parallelism(self._model, lambda: self._probe.loss(self._model))
        for pair in proposed:
            size = self._layout.size(self._layout.plan_for(pair.columns[0]).tensor)
            if pair.num_slices % size:
                reason = f"{pair.num_slices} head(s) or feature(s) cannot be split evenly across {size} ranks"
                self._add_note(pair.columns, f"left unsplit, because {reason}")
            elif size > 1:
                block = self._enclosing_block(pair)
                if block is not None:
                    pairs.setdefault(block, []).append(pair)
        self._note_unpaired_layers(proposed, pairs.keys())
        return pairs

    def _note_unpaired_layers(self, pairs: Sequence[TensorParallelLinearPair], split_blocks: Iterable[str]) -> None:
        """Name the linear layers that stay whole in the kinds of blocks that tensor parallelism splits."""
        paired: set[str] = set()
        for pair in pairs:
            paired.update(pair.columns, pair.rows)
        split_types = {type(self._model.get_submodule(block)) for block in split_blocks}
        for block in self._blocks:
            module = self._model.get_submodule(block)
            if type(module) not in split_types or not self._layout.plan_for(block).tensor:
                continue
            linear_layers = [name for name, layer in module.named_modules(prefix=block) if is_linear(layer)]
            unpaired = [name for name in linear_layers if name not in paired]
            if unpaired:
                reason = "no pair of column- and row-parallel layers was found there"
                self._add_note(unpaired, f"left unsplit, because {reason}")

    def _enclosing_block(self, pair: TensorParallelLinearPair) -> str | None:
        """Return the name of the module in which a column/row-parallel layer pair is sharded and verified.

        This is the pair's block or, if it spans blocks, their common parent. None means that the pair cannot be
        sharded.
        """
        names = (*pair.columns, *pair.rows)
        owner = common_parent_module(self._probe, names)
        for block in self._blocks:
            if _module_contains(block, owner):
                return block

        # Without pipeline stages, the common parent can take the place of the blocks in it.
        if self._layout.pp == 1 and owner and self._submodules_with_uniform_parallelism(owner) == [owner]:
            self._blocks = [block for block in self._blocks if not _module_contains(owner, block)]
            self._blocks.append(owner)
            return owner

        call_order = list(self._probe.calls)
        positions = [call_order.index(name) for name in names]
        between = call_order[min(positions) + 1 : max(positions) + 1]
        if set(between).isdisjoint(self._layout.split_points) and self._have_same_parallelism("", owner, *names):
            return owner
        self._add_note(names, "left unsplit, because these layers are on different stages or have different plans")
        return None

    def _tensor_parallel_splits(self, pairs: dict[str, list[TensorParallelLinearPair]]) -> list[ModuleSplit]:
        splits: list[ModuleSplit] = []
        searched = dict[object, TensorParallelSplit]()  # repeated layers are searched once
        for block, block_pairs in pairs.items():
            plan = self._layout.plan_for(block)
            row_layers = tuple(pair.rows[0].removeprefix(block) for pair in block_pairs)
            key = (self._probe.kinds.get(block), plan, row_layers)
            if key not in searched:
                searched[key] = self._search_tp_split(block, block_pairs, plan)
            split = searched[key]
            if split.pairs:
                splits.append(replace(split, module=block))
            if split.sequence_parallel:
                splits.append(SequenceParallelSplit(module=block, axes=plan.tensor, random=self._probe.random))
        return splits

    def _search_tp_split(
        self, block: str, pairs: list[TensorParallelLinearPair], plan: BlockPlan
    ) -> TensorParallelSplit:
        size = self._layout.size(plan.tensor)
        # Checkpointing and pipelines reset the RNG between blocks, so a pair that spans them cannot keep its own.
        spans_blocks = not any(_module_contains(name, block) for name in block_names(self._model))
        resets_rng = plan.activation_checkpoint != "none" or self._layout.pp > 1
        random = self._probe.random and not (spans_blocks and resets_rng)
        empty = TensorParallelSplit(module=block, axes=plan.tensor, pairs=(), random=random)
        split, remarks = search_tp_shardings(self._probe, empty, pairs, size)
        for pair, remark in remarks:
            self._add_note(pair.columns, remark)

        if not plan.sequence_parallel or not split.pairs or spans_blocks:
            return split
        hidden = self._input_hidden_states(block)
        if hidden.dim() != 3:
            return split
        check_sequence_divisible(hidden.shape[1], size, "sequence parallelism")
        try:
            verify_same_layers_on_all_ranks(self._probe, block)
            verify_no_per_sample_randomness(self._probe, block)
            return verify_tp_split(self._probe, replace(split, sequence_parallel=True), size)
        except SplitMismatchError as error:
            self._add_note([block], f"no sequence parallelism, because {error}")
            return split

    def _input_hidden_states(self, block: str) -> Tensor:
        """Return the first tensor argument of a block, or a scalar if it has none."""
        args, kwargs = self._probe.recorded_arguments(block)
        return first_tensor_argument((*args, *kwargs.values(), torch.empty(())), {})

    def _check_tensor_parallelism(self, splits: Sequence[ModuleSplit]) -> None:
        details = "".join(f"\n  {note}" for note in self._notes)
        plans = self._layout.plans
        if any(plan.tensor for plan in plans) and not splits:
            raise StrategyError(
                f"tensor parallelism finds no linear layers to split in {type(self._model).__name__}; "
                f"use a smaller tp, or fsdp{details}"
            )
        if any(plan.sequence_parallel for plan in plans) and not _uses_sequence_parallelism(splits):
            raise StrategyError(
                f"sequence parallelism applies to no block of {type(self._model).__name__}; "
                f"use sequence_parallel=false{details}"
            )

    # Vocabulary parallelism

    def _vocabulary_splits(self) -> list[ModuleSplit]:
        """Propose to shard the token embedding and the LM head by vocabulary."""
        if not any(plan.vocab_parallel for plan in self._layout.plans):
            return []
        found = self._find_embeddings_and_head()
        if found is None:
            self._add_note(["vocab_parallel"], "not applied, because the model has no LM head")
            return []
        embeddings, head = found
        obstacle = self._vocab_parallel_obstacle(embeddings, head)
        if obstacle:
            self._add_note([*embeddings, head], f"left unsplit; {obstacle}")
            return []
        axes = self._layout.default.tensor
        tables = [VocabEmbeddingSplit(module=name, axes=axes) for name in embeddings]
        return [*tables, VocabHeadSplit(module=head, axes=axes)]

    def _find_embeddings_and_head(self) -> tuple[dict[str, nn.Embedding], str] | None:
        """Return the token embeddings by name, and the name of the LM head, or None if the model has no head.

        The head is the last linear layer, provided that it has one output per row of an embedding.
        """
        tables: dict[str, nn.Embedding] = {}
        head: nn.Linear | None = None
        head_name = ""
        for name in self._probe.calls:
            module = self._model.get_submodule(name)
            if isinstance(module, nn.Embedding):
                tables[name] = module
            elif type(module) is nn.Linear:
                head = module
                head_name = name
        if head is None:
            return None
        candidates = [table for table in tables.values() if table.num_embeddings == head.out_features]
        if not candidates:
            return None
        # Tables that share these weights, such as that of a decoder, must be sharded with them.
        weights = {candidates[0].weight, head.weight}
        return {name: table for name, table in tables.items() if table.weight in weights}, head_name

    def _vocab_parallel_obstacle(self, embeddings: dict[str, nn.Embedding], head: str) -> str | None:
        axes = self._layout.default.tensor
        plans = [self._layout.plan_for(name) for name in (*embeddings, head)]
        if not all(plan.vocab_parallel and plan.tensor == axes for plan in plans):
            return "they all need vocab_parallel and the default tensor axes"
        if any(table.max_norm or table.scale_grad_by_freq for table in embeddings.values()):
            return "max_norm and scale_grad_by_freq need the whole table"
        vocab_size = next(iter(embeddings.values())).num_embeddings
        size = self._layout.size(axes)
        if vocab_size % size:
            return f"pad the vocabulary of {vocab_size} to a multiple of {size}"
        return None

    def _verify_vocab_splits(self, splits: list[ModuleSplit]) -> list[ModuleSplit]:
        if not splits:
            return []
        size = self._layout.size(self._layout.default.tensor)
        try:
            for split in splits:
                verify_sharded_block(self._probe, [split], size)
            verify_sharded_loss(self._probe, splits, size)
        except SplitMismatchError as error:
            self._add_note([split.module for split in splits], f"left unsplit, because {error} when split")
            return []
        return splits

    # Experts, embedding tables and sliced weights

    def _expert_splits(self) -> list[ModuleSplit]:
        """Propose to shard the stacks of experts or, if the model has none, its embedding tables."""
        if not any(plan.expert for plan in self._layout.plans):
            return []
        experts = {}
        tables = {}
        for name in self._probe.calls:
            if not self._layout.plan_for(name).expert:
                continue
            module = self._model.get_submodule(name)
            num_experts = count_experts(module)
            num_rows = self._num_embedding_rows(module)
            if num_experts:
                experts[name] = num_experts
            elif num_rows:
                tables[name] = num_rows
        if experts:
            return [self._expert_split(name, count) for name, count in experts.items()]
        if tables:
            return self._embedding_table_splits(tables)
        raise StrategyError(
            f"expert parallelism finds neither stacked experts nor untied, dense embedding tables in "
            f"{type(self._model).__name__}; use ep=1"
        )

    def _expert_split(self, name: str, num_experts: int) -> ModuleSplit:
        axes = self._layout.plan_for(name).expert
        size = self._layout.size(axes)
        if num_experts % size:
            raise StrategyError(
                f"{name}: {size} ranks cannot split its {num_experts} experts evenly; "
                f"use an ep that divides {num_experts}"
            )
        return ExpertSplit(module=name, axes=axes)

    def _embedding_table_splits(self, rows_by_table: dict[str, int]) -> list[ModuleSplit]:
        splits: list[ModuleSplit] = []
        for name, rows in rows_by_table.items():
            plan = self._layout.plan_for(name)
            size = self._layout.size(plan.expert)
            # FSDP cannot divide uneven shards any further.
            allow_uneven = not exclude_axes(plan.optim_shard, plan.expert)
            if rows % size == 0 or (allow_uneven and has_no_empty_shard(rows, size)):
                splits.append(EmbeddingTableSplit(module=name, axes=plan.expert))
            else:
                # The note gives the exact name, since sibling tables may be split.
                self._notes.append(f"{name}: left unsplit, because {size} ranks cannot split its {rows} rows evenly")
        return splits

    def _num_embedding_rows(self, module: nn.Module) -> int:
        """Return the number of rows if `module` is an embedding table that can be sharded by rows, and 0 otherwise."""
        if not (type(module) is nn.Embedding or type(module) is nn.EmbeddingBag):
            return 0
        if module.sparse or module.max_norm or module.scale_grad_by_freq or self._is_tied(module.weight):
            return 0
        return module.num_embeddings

    def _is_tied(self, parameter: Tensor) -> bool:
        return len(self._aliases[parameter]) > 1

    def _sliced_linear_splits(self) -> list[ModuleSplit]:
        splits: list[ModuleSplit] = []
        for block in self._blocks:
            for name, module in self._model.get_submodule(block).named_modules(prefix=block):
                plan = self._layout.plan_for(name)
                if plan.weight_slices == 1 or not is_linear(module):
                    continue
                # The layer all-gathers in its forward, which would hang if only some ranks called it.
                with _mismatch_as_strategy_error("weight_slices", block):
                    verify_same_layers_on_all_ranks(self._probe, block)
                weight = module.get_parameter("weight")
                if self._is_tied(weight) or len(weight) % self._layout.size(plan.param_shard):
                    self._add_note([name], "not sliced where the weight is tied or its shards are uneven")
                else:
                    splits.append(SlicedLinearSplit(module=name, axes=plan.param_shard, num_slices=plan.weight_slices))
        return splits

    # Blocks that run on a part of the sequence or of the batch

    def _context_parallel_splits(self) -> list[ModuleSplit]:
        default = self._layout.default.context
        if any(exclude_axes(plan.context, default) for plan in self._layout.plans):
            raise StrategyError("an override can only use context axes of the default plan; add them there")
        splits: list[ModuleSplit] = []
        has_attention: dict[str, bool] = {}  # by kind of block
        for block in self._blocks:
            axes = self._layout.plan_for(block).context
            if not axes:
                continue
            kind = self._probe.kinds[block]
            if kind not in has_attention:
                args, kwargs = self._probe.recorded_arguments(block)
                has_attention[kind] = calls_attention(self._model.get_submodule(block), args, kwargs)
            if has_attention[kind]:
                seq_len = self._input_hidden_states(block).shape[1]
                check_sequence_divisible(seq_len, self._layout.size(axes), "context parallelism", minimum=2)
                splits.append(self._verified_activation_split(ContextParallelSplit, block, axes))
        if default and not splits:
            raise StrategyError(
                f"context parallelism needs blocks that call scaled_dot_product_attention, and "
                f'{type(self._model).__name__} has none; use cp=1, or attn_implementation="sdpa" in Transformers'
            )
        return splits

    def _batch_redistribution_splits(self) -> list[ModuleSplit]:
        """Redistribute the batch around each block whose tensor axes differ from the default.

        Ranks along a tensor axis hold the same samples, and ranks along a data axis hold different ones.
        """
        self._check_tensor_axes_of_parameters()
        default = self._layout.default.tensor
        splits: list[ModuleSplit] = []
        for block in self._blocks:
            if not list(self._model.get_submodule(block).parameters()):
                continue
            axes = self._layout.plan_for(block).tensor
            added_axes = exclude_axes(axes, default)
            if added_axes:
                splits.append(self._verified_activation_split(BatchGatherSplit, block, added_axes))
            removed_axes = exclude_axes(default, axes)
            if removed_axes:
                splits.append(self._verified_activation_split(BatchScatterSplit, block, removed_axes))
        return splits

    def _check_tensor_axes_of_parameters(self) -> None:
        for names in self._aliases.values():
            choices = {self._layout.plan_for(name).tensor for name in names}
            if len(choices) > 1:
                raise StrategyError(f"{' and '.join(names)} are tied; give them the same tensor axes")
            if choices != {self._layout.default.tensor} and not any(self._is_in_a_block(name) for name in names):
                raise StrategyError(f"{names[0]} is outside the overridden blocks; give it the default tensor axes")

    def _is_in_a_block(self, name: str) -> bool:
        return any(_module_contains(block, name) for block in self._blocks)

    def _verified_activation_split(self, kind: type[ActivationSplit], block: str, axes: MeshAxes) -> ActivationSplit:
        args, kwargs = self._probe.recorded_arguments(block)
        batch_shapes = {(1,), self._input_hidden_states(block).shape[:1]}  # a length of 1 is broadcast
        arguments: list[tuple[int | str, object]] = [*enumerate(args), *kwargs.items()]
        unbatched = []
        for key, value in arguments:
            leading_shapes = {tensor.shape[:1] for tensor in tensors_in(value)}
            if leading_shapes and leading_shapes.isdisjoint(batch_shapes):
                unbatched.append(key)
        split = kind(module=block, axes=axes, random=self._probe.random, unbatched=tuple(unbatched))
        self._verify_split_or_raise(split)
        return split

    def _check_sequence_lengths(self, splits: Sequence[ModuleSplit]) -> None:
        for split in splits:
            context_axes = self._layout.plan_for(split.module).context
            if isinstance(split, SequenceParallelSplit) and context_axes:
                seq_len = self._input_hidden_states(split.module).shape[1]
                size = self._layout.size((*split.axes, *context_axes))
                check_sequence_divisible(seq_len, size, "sequence and context parallelism")

    # Verification

    def _cheaper_split_for_verification(self, split: ModuleSplit) -> tuple[ModuleSplit, int]:
        """Return an equivalent sharding that is cheap to check on the example batch, and the number of ranks to use."""
        # Both are right if the block treats samples independently.
        if isinstance(split, BatchGatherSplit | BatchScatterSplit):
            return BatchScatterSplit(**asdict(split)), VERIFICATION_BATCH_SIZE
        size = self._layout.size(split.axes)
        # Each rank runs the whole example batch, so large expert-parallel groups would only repeat work.
        if isinstance(split, ExpertSplit | EmbeddingTableSplit | SlicedLinearSplit) and size % 2 == 0:
            return split, 2
        return split, size

    def _verify_split_or_raise(self, split: ModuleSplit) -> None:
        """Raise `StrategyError` unless the sharded module matches the original. Repeated modules are checked once."""
        first_of_its_kind = self._probe.kinds[split.module]
        checked, size = self._cheaper_split_for_verification(replace(split, module=first_of_its_kind))
        if checked in self._verified:
            return
        with _mismatch_as_strategy_error(_PARALLELISM_NAMES[type(checked)], split.module):
            if isinstance(checked, ContextParallelSplit):
                verify_no_per_sample_randomness(self._probe, checked.module)
            verify_sharded_block(self._probe, [checked], size)
        self._verified.add(checked)

    def _verify_whole_model(self, splits: list[ModuleSplit]) -> list[ModuleSplit]:
        """Check that the shardings `splits` preserve the loss, and return them without redundant all-gathers.

        The gathers stay if code outside the blocks reads the hidden states.
        """
        chained = _drop_redundant_redistributions(splits, self._probe.producers, self._layout.split_points)
        try:
            self._verify_loss(chained)
        except StrategyError:
            if chained == splits:
                raise
            self._verify_loss(splits)
            self._add_note(["hidden states"], "gathered after every block, because code outside the blocks reads them")
            return splits
        return self._with_sequence_shards(chained)

    def _with_sequence_shards(self, splits: Sequence[ModuleSplit]) -> list[ModuleSplit]:
        """Tell each context-parallel split whether its block's input arrives split by sequence parallelism too."""
        sequence_shards = {}
        for split in splits:
            if isinstance(split, SequenceParallelSplit) and not split.redistributes_input:
                sequence_shards[split.module] = self._layout.size(split.axes)
        result = []
        for split in splits:
            if isinstance(split, ContextParallelSplit):
                split = replace(split, sequence_shards=sequence_shards.get(split.module, 1))
            result.append(split)
        return result

    def _verify_loss(self, splits: Sequence[ModuleSplit]) -> None:
        """Verify the loss under each kind of parallelism in turn, since the threads form a single group."""
        tensor_feature = "sequence parallelism" if _uses_sequence_parallelism(splits) else "tensor parallelism"
        by_feature = dict[tuple[str, MeshAxes, int], list[ModuleSplit]]()
        for split in splits:
            checked, size = self._cheaper_split_for_verification(split)
            feature = _PARALLELISM_NAMES.get(type(checked), tensor_feature)
            by_feature.setdefault((feature, checked.axes, size), []).append(checked)
        for (feature, _, size), members in by_feature.items():
            with _mismatch_as_strategy_error(feature, type(self._model).__name__):
                verify_sharded_loss(self._probe, members, size)


def _uses_sequence_parallelism(splits: Sequence[ModuleSplit]) -> bool:
    return any(isinstance(split, SequenceParallelSplit) for split in splits)


def _drop_redundant_redistributions(
    splits: Sequence[ModuleSplit], producers: dict[str, str], split_points: Sequence[str]
) -> list[ModuleSplit]:
    """Remove the gather and scatter between consecutive blocks of a pipeline stage that shard activations alike."""
    shardings = dict[str, dict[type, MeshAxes]]()
    for split in splits:
        if isinstance(split, ActivationSplit):
            shardings.setdefault(split.module, {})[type(split)] = split.axes

    takes_sharded_input = set()
    returns_sharded_output = set()
    for block, sharding in shardings.items():
        if block not in producers or shardings.get(producers[block]) != sharding:
            continue
        gathers_and_scatters = BatchGatherSplit in sharding and BatchScatterSplit in sharding
        starts_stage = any(_module_contains(point, block) for point in split_points)
        if not gathers_and_scatters and not starts_stage:
            takes_sharded_input.add(block)
            returns_sharded_output.add(producers[block])

    result = []
    for split in splits:
        if isinstance(split, ActivationSplit):
            split = replace(
                split,
                redistributes_input=split.module not in takes_sharded_input,
                redistributes_output=split.module not in returns_sharded_output,
            )
        result.append(split)
    return result


@contextmanager
def _mismatch_as_strategy_error(feature: str, module: str) -> Iterator[None]:
    try:
        yield
    except SplitMismatchError as error:
        raise StrategyError(f"{feature} does not work for {module}: {error}.\n  use a layout without it") from error


def _module_contains(module: str, name: str) -> bool:
    return not module or name == module or name.startswith(f"{module}.")
