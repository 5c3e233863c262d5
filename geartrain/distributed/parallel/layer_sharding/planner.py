"""Chooses how to shard each module for tensor, context and expert parallelism, and verifies it numerically."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace

import torch
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.layer_sharding.activation_splits import (
    ActivationSplit,
    BatchGatherSplit,
    BatchScatterSplit,
    ContextParallelSplit,
    SequenceParallelSplit,
    calls_attention,
    check_sequence_divisible,
)
from geartrain.distributed.parallel.layer_sharding.base import ModuleSplit, first_tensor_argument, seeded_rng
from geartrain.distributed.parallel.layer_sharding.experts import EmbeddingTableSplit, ExpertSplit, count_experts
from geartrain.distributed.parallel.layer_sharding.sliced_linear import SlicedLinearSplit
from geartrain.distributed.parallel.layer_sharding.tensor_parallel import TensorParallelSplit
from geartrain.distributed.parallel.layer_sharding.tp_search import (
    common_parent_module,
    search_tp_shardings,
    verify_tp_split,
)
from geartrain.distributed.parallel.layer_sharding.verification import (
    SplitMismatchError,
    verify_no_per_sample_randomness,
    verify_same_layers_on_all_ranks,
    verify_sharded_block,
    verify_sharded_loss,
)
from geartrain.distributed.parallel.layer_sharding.verification_model import VerificationModel, upcast_to_fp32
from geartrain.distributed.parallel.layer_sharding.vocab_parallel import VocabEmbeddingSplit, VocabHeadSplit
from geartrain.perf.capture.memory_tracker import tensors_in
from geartrain.perf.capture.model_blocks import block_names
from geartrain.perf.capture.tp_analysis import analyze_tensor_parallelism, is_linear
from geartrain.perf.graph.fsdp_units import has_no_empty_shard
from geartrain.perf.layout import BlockPlan, MeshAxes, ParallelLayout, exclude_axes
from geartrain.perf.workload.spec import TensorParallelLinearPair
from geartrain.training.task.definition import BatchLoss, Task

VERIFICATION_BATCH_SIZE = 2
"""Number of samples in the batch on which sharded modules are compared with their unsharded originals."""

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
        return BatchLoss.from_output(task.batch_loss(model, batch), batch).mean  # without autocast

    # A new thread is free of the caller's autocast, gradient and dispatch modes, such as the simulator's.
    with seeded_rng(0, device), ThreadPoolExecutor(1) as thread:
        return thread.submit(lambda: _SplitPlanner(VerificationModel(model, loss, device), layout).plan()).result()


class _SplitPlanner:
    def __init__(self, probe: VerificationModel, layout: ParallelLayout) -> None:
        self._probe = probe
        self._layout = layout
        self._model = probe.model
        self._notes = dict[str, None]()
        self._verified = set[ModuleSplit]()
        self._aliases = dict[Tensor, list[str]]()
        for name, parameter in self._model.named_parameters(remove_duplicate=False):
            self._aliases.setdefault(parameter, []).append(name)
        self._blocks = [
            part for name in block_names(self._model) for part in self._submodules_with_uniform_parallelism(name)
        ]

    def plan(self) -> SplitPlan:
        pairs = self._tp_pairs_by_block()
        experts = list(self._expert_splits())
        vocabulary = self._vocabulary_splits()
        experts += self._sliced_linear_splits()
        self._probe.record_module_inputs(
            dict.fromkeys([*self._blocks, *pairs, *(split.module for split in experts + vocabulary)])
        )
        for split in experts:
            self._verify_split_or_raise(split)
        tensor = [*self._tensor_parallel_splits(pairs), *self._verify_vocab_splits(vocabulary)]
        self._check_tensor_parallelism(tensor)
        splits = [*experts, *tensor, *self._context_parallel_splits(), *self._batch_redistribution_splits()]
        self._check_sequence_lengths(splits)
        expert_params = {
            name: split.axes
            for split in experts
            for name, _ in self._model.get_submodule(split.module).named_parameters(split.module, recurse=False)
            if not (isinstance(split, SlicedLinearSplit) and name.endswith(".bias"))
        }
        return SplitPlan(self._verify_whole_model(splits), tuple(self._notes), expert_params)

    def _submodules_with_uniform_parallelism(self, name: str) -> Iterator[str]:
        """Yield the largest modules within `name` that run in forward and have one parallel configuration
        throughout.
        """
        module = self._model.get_submodule(name)
        if self._probe.calls[name] and self._have_same_parallelism(name, *dict(module.named_parameters(name))):
            yield name
        else:
            for child, _ in module.named_children():
                yield from self._submodules_with_uniform_parallelism(f"{name}.{child}")

    def _have_same_parallelism(self, *names: str) -> bool:
        plans = map(self._layout.plan_for, names)
        return len({(plan.tensor, plan.context, plan.sequence_parallel) for plan in plans}) == 1

    def _add_user_note(self, names: Iterable[str], remark: str) -> None:
        """Record a remark for the user about the modules `names`. Repeated layers share one, as in `layers.*.mlp`."""
        patterns = list(dict.fromkeys(re.sub(r"(?<=\.)\d+(?=\.|$)", "*", name, count=1) for name in names))
        parents = ["", *(name.rpartition(".")[0] for name in patterns[:-1])]
        listed = (name.removeprefix(f"{parent}.") for name, parent in zip(patterns, parents, strict=True))
        self._notes[f"{', '.join(listed)}: {remark}"] = None

    def _tp_pairs_by_block(self) -> dict[str, list[TensorParallelLinearPair]]:
        pairs = dict[str, list[TensorParallelLinearPair]]()
        if not any(plan.tensor for plan in self._layout.plans):
            return pairs
        proposed, _ = analyze_tensor_parallelism(self._model, lambda: self._probe.loss(self._model))
        for pair in proposed:
            size = self._layout.size(self._layout.plan_for(pair.columns[0]).tensor)
            if pair.num_slices % size:
                reason = f"{pair.num_slices} head(s) or feature(s) cannot be split evenly across {size} ranks"
                self._add_user_note(pair.columns, f"left unsplit, because {reason}")
            elif size > 1 and (block := self._enclosing_block(pair)) is not None:
                pairs.setdefault(block, []).append(pair)
        paired = {name for pair in proposed for name in (*pair.columns, *pair.rows)}
        layer_types = {type(self._model.get_submodule(block)) for block in pairs}
        for block in self._blocks:
            if type(self._model.get_submodule(block)) not in layer_types or not self._layout.plan_for(block).tensor:
                continue
            modules = self._model.get_submodule(block).named_modules(prefix=block)
            if rest := [name for name, item in modules if name not in paired and is_linear(item)]:
                self._add_user_note(
                    rest, "left unsplit, because no pair of column- and row-parallel layers was found there"
                )
        return pairs

    def _enclosing_block(self, pair: TensorParallelLinearPair) -> str | None:
        """Return the name of the module in which a column/row-parallel layer pair is sharded and verified.

        This is the pair's block or, if it spans blocks, their common parent. None means that the pair cannot be
        sharded.
        """
        names = (*pair.columns, *pair.rows)
        owner = common_parent_module(self._probe, names)
        if block := next((block for block in self._blocks if _module_contains(block, owner)), None):
            return block
        if self._layout.pp == 1 and list(self._submodules_with_uniform_parallelism(owner) if owner else ()) == [owner]:
            self._blocks = [*(block for block in self._blocks if not _module_contains(owner, block)), owner]
            return owner
        order = list(self._probe.calls)
        between = order[min(map(order.index, names)) + 1 : max(map(order.index, names)) + 1]
        if set(between).isdisjoint(self._layout.split_points) and self._have_same_parallelism("", owner, *names):
            return owner
        self._add_user_note(names, "left unsplit, because these layers are on different stages or have different plans")
        return None

    def _tensor_parallel_splits(self, pairs: dict[str, list[TensorParallelLinearPair]]) -> Iterator[ModuleSplit]:
        searched = dict[object, TensorParallelSplit]()
        for block, block_pairs in pairs.items():
            plan = self._layout.plan_for(block)
            key = self._probe.kinds.get(block), plan, tuple(pair.rows[0].removeprefix(block) for pair in block_pairs)
            if key not in searched:
                searched[key] = self._search_tp_split(block, block_pairs, plan)
            if searched[key].pairs:
                yield replace(searched[key], module=block)
            if searched[key].sequence_parallel:
                yield SequenceParallelSplit(module=block, axes=plan.tensor, random=self._probe.random)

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
            self._add_user_note(pair.columns, remark)
        if plan.sequence_parallel and split.pairs and not spans_blocks and self._input_hidden_states(block).dim() == 3:
            check_sequence_divisible(self._input_hidden_states(block).shape[1], size, "sequence parallelism")
            try:
                verify_same_layers_on_all_ranks(self._probe, block)
                verify_no_per_sample_randomness(self._probe, block)
                return verify_tp_split(self._probe, replace(split, sequence_parallel=True), size)
            except SplitMismatchError as error:
                self._add_user_note([block], f"no sequence parallelism, because {error}")
        return split

    def _input_hidden_states(self, block: str) -> Tensor:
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
        if any(plan.sequence_parallel for plan in plans) and SequenceParallelSplit not in map(type, splits):
            raise StrategyError(
                f"sequence parallelism applies to no block of {type(self._model).__name__}; "
                f"use sequence_parallel=false{details}"
            )

    def _vocabulary_splits(self) -> list[ModuleSplit]:
        """Propose to shard the token embedding and the LM head by vocabulary.

        The head is the last linear layer, provided that it has one output per row of an embedding.
        """
        if not any(plan.vocab_parallel for plan in self._layout.plans):
            return []
        axes = self._layout.default.tensor
        called = list(self._probe.calls)
        modules = {name: self._model.get_submodule(name) for name in called}
        rows = {name: item.num_embeddings for name, item in modules.items() if isinstance(item, nn.Embedding)}
        widths = [(name, item.out_features) for name, item in modules.items() if type(item) is nn.Linear]
        if not widths or widths[-1][1] not in rows.values():
            self._add_user_note(["vocab_parallel"], "not applied, because the model has no LM head")
            return []
        head, vocab_size = widths[-1]
        first = next(modules[name] for name in rows if rows[name] == vocab_size)
        embeddings = [name for name in rows if any(modules[name].weight is m.weight for m in (first, modules[head]))]
        plans = [self._layout.plan_for(name) for name in (*embeddings, head)]
        if not all(plan.vocab_parallel and plan.tensor == axes for plan in plans):
            self._add_user_note(
                [*embeddings, head], "left unsplit; they all need vocab_parallel and the default tensor axes"
            )
        elif any(modules[name].max_norm or modules[name].scale_grad_by_freq for name in embeddings):
            self._add_user_note(
                [*embeddings, head], "left unsplit; max_norm and scale_grad_by_freq need the whole table"
            )
        elif vocab_size % self._layout.size(axes):
            advice = f"pad the vocabulary of {vocab_size} to a multiple of {self._layout.size(axes)}"
            self._add_user_note([*embeddings, head], f"left unsplit; {advice}")
        else:
            tables = [VocabEmbeddingSplit(module=name, axes=axes) for name in embeddings]
            return [*tables, VocabHeadSplit(module=head, axes=axes)]
        return []

    def _verify_vocab_splits(self, splits: list[ModuleSplit]) -> list[ModuleSplit]:
        size = self._layout.size(self._layout.default.tensor)
        try:
            for split in splits:
                verify_sharded_block(self._probe, [split], size)
            if splits:
                verify_sharded_loss(self._probe, splits, size)
        except SplitMismatchError as error:
            self._add_user_note([split.module for split in splits], f"left unsplit, because {error} when split")
            return []
        return splits

    def _expert_splits(self) -> Iterator[ModuleSplit]:
        if not any(plan.expert for plan in self._layout.plans):
            return
        names = [name for name in self._probe.calls if self._layout.plan_for(name).expert]
        modules = {name: self._model.get_submodule(name) for name in names}
        experts = {name: count for name, module in modules.items() if (count := count_experts(module))}
        counts = experts or {
            name: rows for name, module in modules.items() if (rows := self._num_embedding_rows(module))
        }
        if not counts:
            raise StrategyError(
                f"expert parallelism finds neither stacked experts nor untied, dense embedding tables in "
                f"{type(self._model).__name__}; use ep=1"
            )
        for name, count in counts.items():
            axes = self._layout.plan_for(name).expert
            problem = f"{self._layout.size(axes)} ranks cannot split its {count} {'experts' if experts else 'rows'}"
            ranks = self._layout.size(axes)
            # FSDP cannot divide uneven shards any further.
            allow_uneven = not (experts or exclude_axes(self._layout.plan_for(name).optim_shard, axes))
            if count % ranks == 0 or (allow_uneven and has_no_empty_shard(count, ranks)):
                yield (ExpertSplit if experts else EmbeddingTableSplit)(module=name, axes=axes)
            elif experts:
                raise StrategyError(f"{name}: {problem} evenly; use an ep that divides {count}")
            else:
                self._notes[f"{name}: left unsplit, because {problem} evenly"] = None  # its siblings may be split

    def _sliced_linear_splits(self) -> Iterator[ModuleSplit]:
        for block in self._blocks:
            for name, module in self._model.get_submodule(block).named_modules(prefix=block):
                plan = self._layout.plan_for(name)
                if plan.weight_slices == 1 or not is_linear(module):
                    continue
                with _mismatch_as_strategy_error("weight_slices", block):
                    verify_same_layers_on_all_ranks(self._probe, block)
                weight = module.get_parameter("weight")
                if len(self._aliases[weight]) > 1 or len(weight) % self._layout.size(plan.param_shard):
                    self._add_user_note([name], "not sliced where the weight is tied or its shards are uneven")
                else:
                    yield SlicedLinearSplit(module=name, axes=plan.param_shard, num_slices=plan.weight_slices)

    def _num_embedding_rows(self, module: nn.Module) -> int:
        """Return the number of rows if `module` is an embedding table that can be sharded by rows, and 0 otherwise."""
        if not (type(module) is nn.Embedding or type(module) is nn.EmbeddingBag):
            return 0
        special = module.sparse or module.max_norm or module.scale_grad_by_freq
        return 0 if special or len(self._aliases[module.weight]) > 1 else module.num_embeddings

    def _context_parallel_splits(self) -> list[ModuleSplit]:
        default = self._layout.default.context
        if any(exclude_axes(plan.context, default) for plan in self._layout.plans):
            raise StrategyError("an override can only use context axes of the default plan; add them there")
        splits = list[ModuleSplit]()
        attends = dict[str, bool]()
        for block in self._blocks:
            axes = self._layout.plan_for(block).context
            kind = self._probe.kinds[block]
            if axes and kind not in attends:
                attends[kind] = calls_attention(
                    self._model.get_submodule(block), *self._probe.recorded_arguments(block)
                )
            if axes and attends[kind]:
                check_sequence_divisible(
                    self._input_hidden_states(block).shape[1], self._layout.size(axes), "context parallelism", 2
                )
                splits.append(self._verify_split_or_raise(self._activation_split(ContextParallelSplit, block, axes)))
        if default and not splits:
            raise StrategyError(
                f"context parallelism needs blocks that call scaled_dot_product_attention, and "
                f'{type(self._model).__name__} has none; use cp=1, or attn_implementation="sdpa" in Transformers'
            )
        return splits

    def _batch_redistribution_splits(self) -> Iterator[ModuleSplit]:
        default = self._layout.default.tensor
        for names in self._aliases.values():
            choices = {self._layout.plan_for(name).tensor for name in names}
            if len(choices) > 1:
                raise StrategyError(f"{' and '.join(names)} are tied; give them the same tensor axes")
            if choices != {default} and not any(
                _module_contains(block, name) for block in self._blocks for name in names
            ):
                raise StrategyError(f"{names[0]} belongs to no block with its plan; give it the default tensor axes")
        for block in self._blocks:
            axes = self._layout.plan_for(block).tensor
            for kind, moved in (
                (BatchGatherSplit, exclude_axes(axes, default)),
                (BatchScatterSplit, exclude_axes(default, axes)),
            ):
                if moved and list(self._model.get_submodule(block).parameters()):
                    yield self._verify_split_or_raise(self._activation_split(kind, block, moved))

    def _activation_split(self, kind: type[ActivationSplit], block: str, axes: MeshAxes) -> ActivationSplit:
        (args, kwargs) = self._probe.recorded_arguments(block)
        batch_shapes = {(1,), self._input_hidden_states(block).shape[:1]}
        arguments: list[tuple[int | str, object]] = [*enumerate(args), *kwargs.items()]
        leading = {key: {tensor.shape[:1] for tensor in tensors_in(value)} for key, value in arguments}
        unbatched = tuple(key for key, shapes in leading.items() if shapes and shapes.isdisjoint(batch_shapes))
        return kind(module=block, axes=axes, random=self._probe.random, unbatched=unbatched)

    def _check_sequence_lengths(self, splits: Sequence[ModuleSplit]) -> None:
        for split in splits:
            if isinstance(split, SequenceParallelSplit) and (context := self._layout.plan_for(split.module).context):
                ranks = self._layout.size((*split.axes, *context))
                check_sequence_divisible(
                    self._input_hidden_states(split.module).shape[1], ranks, "sequence and context parallelism"
                )

    def _cheaper_split_for_verification(self, split: ModuleSplit) -> tuple[ModuleSplit, int]:
        """Return an equivalent sharding that is cheap to check on the example batch, and the number of ranks to use."""
        if isinstance(
            split, BatchGatherSplit | BatchScatterSplit
        ):  # Both are right if the block treats samples independently.
            return BatchScatterSplit(**asdict(split)), VERIFICATION_BATCH_SIZE
        size = self._layout.size(split.axes)
        # Each rank runs the whole example batch, so large expert-parallel groups would only repeat work.
        return split, 2 if isinstance(
            split, ExpertSplit | EmbeddingTableSplit | SlicedLinearSplit
        ) and size % 2 == 0 else size

    def _verify_split_or_raise(self, split: ModuleSplit) -> ModuleSplit:
        """Return `split` if the sharded module matches the original numerically, or raise `StrategyError`.

        Structurally identical modules are checked only once.
        """
        checked, size = self._cheaper_split_for_verification(replace(split, module=self._probe.kinds[split.module]))
        if checked not in self._verified:
            with _mismatch_as_strategy_error(_PARALLELISM_NAMES[type(checked)], split.module):
                if isinstance(checked, ContextParallelSplit):
                    verify_no_per_sample_randomness(self._probe, checked.module)
                verify_sharded_block(self._probe, [checked], size)
            self._verified.add(checked)
        return split

    def _verify_whole_model(self, splits: list[ModuleSplit]) -> tuple[ModuleSplit, ...]:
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
            self._add_user_note(
                ["hidden states"], "gathered after every block, because code outside the blocks reads them"
            )
            return tuple(splits)
        sharded = {
            item.module: item.axes
            for item in chained
            if isinstance(item, SequenceParallelSplit) and not item.redistributes_input
        }
        return tuple(
            replace(split, sequence_shards=self._layout.size(sharded.get(split.module, ())))
            if isinstance(split, ContextParallelSplit)
            else split
            for split in chained
        )

    def _verify_loss(self, splits: Sequence[ModuleSplit]) -> None:
        tensor = "sequence parallelism" if SequenceParallelSplit in map(type, splits) else "tensor parallelism"
        by_feature = dict[tuple[str, MeshAxes, int], list[ModuleSplit]]()
        for split, size in map(self._cheaper_split_for_verification, splits):
            by_feature.setdefault((_PARALLELISM_NAMES.get(type(split), tensor), split.axes, size), []).append(split)
        for (feature, _, size), members in by_feature.items():
            with _mismatch_as_strategy_error(feature, type(self._model).__name__):
                verify_sharded_loss(self._probe, members, size)


def _drop_redundant_redistributions(
    splits: Sequence[ModuleSplit], producers: dict[str, str], split_points: Sequence[str]
) -> list[ModuleSplit]:
    """Remove the gather and scatter between consecutive blocks of a pipeline stage that shard activations alike."""
    forms = dict[str, dict[type, MeshAxes]]()
    for split in splits:
        if isinstance(split, ActivationSplit):
            forms.setdefault(split.module, {})[type(split)] = split.axes
    links = {
        block: producers[block]
        for block, form in forms.items()
        if block in producers and forms.get(producers[block]) == form
        if not {BatchGatherSplit, BatchScatterSplit} <= form.keys()
        and not any(_module_contains(cut, block) for cut in split_points)
    }
    return [
        replace(
            split,
            redistributes_input=split.module not in links,
            redistributes_output=split.module not in links.values(),
        )
        if isinstance(split, ActivationSplit)
        else split
        for split in splits
    ]


@contextmanager
def _mismatch_as_strategy_error(feature: str, module: str) -> Iterator[None]:
    try:
        yield
    except SplitMismatchError as error:
        raise StrategyError(f"{feature} does not work for {module}: {error}.\n  use a layout without it") from error


def _module_contains(module: str, name: str) -> bool:
    return not module or name == module or name.startswith(f"{module}.")
