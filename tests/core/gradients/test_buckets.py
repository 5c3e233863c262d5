"""Tests of gradient bucket assignment, readiness tracking and cleanup."""

from dataclasses import dataclass
from itertools import pairwise

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from geartrain.core.gradients.backward import is_nonfinite
from geartrain.core.gradients.bucket_plan import assign_buckets
from geartrain.core.gradients.buckets import (
    BucketLayout,
    GradientBuckets,
    bucket_layouts,
    find_nonfinite_flag_param,
    flatten_parameters,
    trainable_parameters,
)
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.splits import even_split_offsets
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task


class EdgeCaseModel(nn.Module):
    """first and last are tied; `spare` is never used; `fixed` is frozen."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(3, 3, bias=False)
        self.spare = nn.ParameterList([torch.ones(2)])
        self.fixed = nn.Parameter(torch.full((3,), 2.0), requires_grad=False)
        self.middle = nn.Linear(3, 3)
        self.last = nn.Linear(3, 3, bias=False)
        self.last.weight = self.first.weight

    def forward(self, inputs):
        return self.last(self.middle(self.first(inputs) * self.fixed).tanh())


def reference_gradients(model):
    """Return the gradients from plain autograd, with zeros for unused parameters."""
    model.zero_grad()
    model(torch.ones(2, 3)).sum().backward()
    found = [torch.zeros_like(p) if p.grad is None else p.grad.clone() for p in trainable_parameters(model)]
    model.zero_grad()
    return found


def run_bucketed_backward(model, limit, *, overlap, in_order=True):
    """Run a step. Return the buckets, and `(index, whether backward had ended)` for each dispatch."""
    handed, ended = [], []
    buckets = GradientBuckets(
        bucket_layouts(trainable_parameters(model), limit),
        lambda bucket: handed.append((bucket.index, bool(ended))),
        overlap=overlap,
        in_order=in_order,
    )
    buckets.begin_step()
    model(torch.ones(2, 3)).sum().backward()
    ended.append(True)
    buckets.flush()
    return buckets, handed


@given(st.lists(st.tuples(st.integers(0, 50), st.sampled_from("ab"))), st.none() | st.integers(1, 60))
def test_assign_buckets_separates_keys_and_closes_full_buckets(tensors, limit):
    sizes, kinds = [size for size, _ in tensors], [kind for _, kind in tensors]
    dealt = assign_buckets(sizes, kinds, limit)
    assert sorted(index for bucket in dealt for index in bucket) == list(range(len(tensors)))
    for bucket in dealt:
        assert bucket == sorted(bucket, reverse=True)
        assert len({kinds[index] for index in bucket}) == 1
        assert limit is None or sum(sizes[index] for index in bucket[:-1]) < limit
    for kind in set(kinds):
        *full, _ = [bucket for bucket in dealt if kinds[bucket[0]] == kind]
        assert all(limit is not None and sum(sizes[index] for index in bucket) >= limit for bucket in full)
    if limit is None:
        assert len(dealt) == len(set(kinds))


def test_assign_buckets_uses_reverse_order():
    assert assign_buckets([4, 4, 4, 9, 4], "aaaaa", 8) == [[4, 3], [2, 1], [0]]
    assert assign_buckets([4, 4, 4], "aba", None) == [[2, 0], [1]]


@given(st.integers(0, 100), st.integers(1, 20))
def test_even_split_covers_all_elements(numel, count):
    cuts = even_split_offsets(numel, count)
    sizes = [end - begin for begin, end in pairwise(cuts)]
    assert sum(sizes) == numel and max(sizes) - min(sizes) <= 1 and sizes == sorted(sizes, reverse=True)


@pytest.mark.parametrize("limit", [None, 1, 40, 60])
@pytest.mark.parametrize("overlap", [False, True])
def test_bucket_gradients_match_autograd(limit, overlap):
    model = EdgeCaseModel()
    expected = reference_gradients(model)
    buckets, handed = run_bucketed_backward(model, limit, overlap=overlap)
    flats = {flat.untyped_storage().data_ptr() for flat in buckets.flat_buffers}
    for parameter, gradient in zip(trainable_parameters(model), expected, strict=True):
        assert torch.equal(parameter.grad, gradient)
        assert parameter.grad.untyped_storage().data_ptr() in flats
    assert sum(flat.numel() for flat in buckets.flat_buffers) == sum(p.numel() for p in trainable_parameters(model))
    assert [index for index, _ in handed] == list(range(len(buckets.buckets)))
    assert model.fixed.grad is None


def test_overlap_dispatches_ready_buckets_during_backward():
    # Buckets from the end: middle.bias, middle.weight, spare, first.weight. The unused one holds up those after it.
    assert run_bucketed_backward(EdgeCaseModel(), 1, overlap=True)[1] == [(0, False), (1, False), (2, True), (3, True)]
    # Without an order only the unused one waits.
    assert run_bucketed_backward(EdgeCaseModel(), 1, overlap=True, in_order=False)[1] == [
        (0, False),
        (1, False),
        (3, False),
        (2, True),
    ]
    assert run_bucketed_backward(EdgeCaseModel(), 1, overlap=False)[1] == [(0, True), (1, True), (2, True), (3, True)]


def test_a_second_step_starts_from_zero():
    model = EdgeCaseModel()
    expected = reference_gradients(model)
    buckets, _ = run_bucketed_backward(model, None, overlap=True)
    buckets.begin_step()
    model(torch.ones(2, 3)).sum().backward()
    buckets.flush()
    assert torch.equal(model.first.weight.grad, expected[0])


def test_bucket_boundaries_may_split_tensors():
    model = EdgeCaseModel()
    expected = torch.cat([gradient.view(-1) for gradient in reference_gradients(model)])
    parameters = tuple(trainable_parameters(model))
    numel = len(expected)
    handed = []
    layout = BucketLayout(parameters, (*even_split_offsets(numel, 5), numel))  # the last one is empty
    buckets = GradientBuckets([layout], handed.append, overlap=True, in_order=False)
    buckets.begin_step()
    model(torch.ones(2, 3)).sum().backward()
    buckets.flush()
    assert sorted(bucket.index for bucket in handed) == [0, 1, 2, 3, 4, 5]
    assert torch.equal(torch.cat([bucket.flat for bucket in buckets.buckets]), expected)


def test_close_removes_hooks_and_gradients():
    model = EdgeCaseModel()
    buckets, handed = run_bucketed_backward(model, 40, overlap=True)
    buckets.close()
    assert all(p.grad is None and not p._post_accumulate_grad_hooks for p in model.parameters())
    count = len(handed)
    model(torch.ones(2, 3)).sum().backward()
    assert len(handed) == count and model.first.weight.grad is not None


def test_flattened_parameters_are_views():
    model = EdgeCaseModel()
    before = [parameter.detach().clone() for parameter in model.parameters()]
    output = model(torch.ones(2, 3))
    layout = BucketLayout(
        tuple(trainable_parameters(model)), even_split_offsets(sum(p.numel() for p in trainable_parameters(model)), 2)
    )
    flat = flatten_parameters(layout)
    assert all(torch.equal(a, b) for a, b in zip(before, model.parameters(), strict=True))
    assert torch.equal(model(torch.ones(2, 3)), output)
    assert model.last.weight is model.first.weight
    flat.zero_()
    assert all(not parameter.any() for parameter in trainable_parameters(model))


def test_different_dtypes_get_separate_buckets():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).double())
    layouts = bucket_layouts(trainable_parameters(model), None)
    assert [{p.dtype for p in layout.parameters} for layout in layouts] == [{torch.float64}, {torch.float32}]


@pytest.mark.parametrize("loss", [float("nan"), float("inf"), -float("inf"), 3.0])
def test_nonfinite_loss_sets_flag_parameter(loss):
    @dataclass
    class OneLoss(Task):
        def batch_loss(self, model, batch):
            return model(batch.inputs).sum() * 0 + loss  # its gradients are finite whatever it is

    model = EdgeCaseModel()
    buckets = GradientBuckets(bucket_layouts(trainable_parameters(model), None), lambda bucket: None, overlap=True)
    TaskBackward(OneLoss(), model).backward_into_buckets(buckets, Batch.pair(torch.ones(2, 3), torch.ones(2), 1.0))
    torch.optim.SGD(trainable_parameters(model), lr=0.1).step()
    assert is_nonfinite(find_nonfinite_flag_param(model)) == (loss != 3.0)
