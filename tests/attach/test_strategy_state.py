"""A strategy's state follows a loop that loads weights, skips steps or runs further backward passes."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

import geartrain as gt
from geartrain.common.errors import RunError, StrategyError
from geartrain.strategies import parse
from tests.trainer.loops import make_linear_model, rank_inputs, run

OUTER = [
    "diloco:period=2",
    "streaming_diloco:period=4,fragments=2",
    "local_sgd:period=2,fragments=2,split_tensors=true,delay=1,codec=int2",
    "diloco:period=2,delay=1,codec=int8,block_size=4,error_feedback=true",
    "daso:period=2,codec=int8,outer_optimizer=nesterov",
    "dreamddp:period=4,outer_optimizer=nesterov",
]
DELAYED = ["dasgd:period=3,delay=2", "cocod_sgd:period=2", "daso", "pc_asgd:delay=2", "pipe_sgd"]
WEIGHTS = {"weight": torch.full((1, 3), 7.0), "bias": torch.ones(1)}


def prune_one_weight(model):
    prune.custom_from_mask(model, "weight", torch.tensor([[1, 0, 1]]))


def take_steps(ctx, model, optimizer, num_steps, loss_factor=1.0):
    for _ in range(num_steps):
        optimizer.zero_grad()
        (loss_factor * model(rank_inputs(ctx)).sum()).backward()
        optimizer.step()


@pytest.mark.parametrize("num_before", [0, 3, 4])
@pytest.mark.parametrize(
    ("text", "num_after"), [("dear", 0)] + [(text, steps) for text in OUTER + DELAYED for steps in (0, 5)]
)
def test_loaded_weights_stay_if_no_gradient_follows(text, num_before, num_after):
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            take_steps(ctx, model, optimizer, num_before)
            model.load_state_dict(WEIGHTS)
            take_steps(ctx, model, optimizer, num_after, loss_factor=0.0)
        return dict(model.state_dict())

    torch.testing.assert_close(run(main), [WEIGHTS] * 2)


@pytest.mark.parametrize("text", [*OUTER, *DELAYED, "dear"])
def test_weights_that_one_worker_swaps_and_restores_change_nothing(text):
    def main(ctx, swaps):
        model, optimizer = make_linear_model(ctx)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for _ in range(2):
                take_steps(ctx, model, optimizer, 3)
                if swaps and ctx.rank == 0:
                    own = copy.deepcopy(model.state_dict())
                    model.load_state_dict(WEIGHTS)
                    model.load_state_dict(own)
        return model.weight.tolist()

    assert run(lambda ctx: main(ctx, True)) == run(lambda ctx: main(ctx, False))


def test_return_to_a_whole_checkpoint_repeats_the_steps():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with gt.attach(model, optimizer, strategy=gt.DiLoCo(period=2), ctx=ctx) as job:
            take_steps(ctx, model, optimizer, 3)
            saved_model = copy.deepcopy(model)
            state = copy.deepcopy(job.state_dict())
            take_steps(ctx, model, optimizer, 3)
            expected = model.weight.tolist()
            job.load_state_dict(state)
            model.load_state_dict(saved_model.state_dict())
            take_steps(ctx, model, optimizer, 3)
            assert model.weight.tolist() == expected

    run(main)


@pytest.mark.parametrize("text", ["top_k", "gtop_k", "powersgd:rank=1", "sign_sgd"])
def test_overflow_skips_only_its_own_step(text):
    def main(ctx):
        model = nn.Linear(16, 16, bias=False)
        optimizer = torch.optim.SGD(model.parameters())
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for step in range(4):
                value = float("inf") if step == 1 and ctx.rank == 1 else 1.0
                optimizer.zero_grad()
                scaler.scale(model(torch.full((16,), value)).sum()).backward()
                scaler.step(optimizer)
                scaler.update()
            assert model.weight.grad.sum() > 0
        return scaler.get_scale()

    assert run(main) == [4.0, 4.0]


@pytest.mark.parametrize(("text", "announced", "warns"), [("top_k", 1, True), ("top_k", 2, False), ("dear", 1, False)])
def test_unannounced_accumulation_warns_if_it_changes_the_result(text, announced, warns, recwarn):
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx, num_microbatches=announced):
            for index in range(4):
                model(rank_inputs(ctx)).sum().backward()
                if index % 2:
                    optimizer.step()
                    optimizer.zero_grad()

    run(main)
    assert any(warning.category is RuntimeWarning for warning in recwarn) == warns


@pytest.mark.parametrize("set_to_none", [False, True])
def test_a_first_batch_that_is_skipped_leaves_no_trace(set_to_none):
    def main(ctx, text):
        model, optimizer = make_linear_model(ctx)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for _ in range(2):
                optimizer.zero_grad(set_to_none)
                model(rank_inputs(ctx)).sum().backward()
            optimizer.step()
        return dict(model.state_dict())

    torch.testing.assert_close(run(lambda ctx: main(ctx, "dear")), run(lambda ctx: main(ctx, "ddp")))


@pytest.mark.parametrize("set_to_none", [False, True])
@pytest.mark.parametrize("text", ["ddp", "powersgd", "mg_wfbp", "adascale", "dear"])
def test_assigning_the_data_of_a_gradient_is_like_changing_it_in_place(text, set_to_none):
    def main(ctx, assigns):
        model, optimizer = make_linear_model(ctx)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for _ in range(4):
                optimizer.zero_grad(set_to_none)
                model(rank_inputs(ctx)).sum().backward()
                if assigns:
                    model.weight.grad.data = model.weight.grad.data / 2
                else:
                    model.weight.grad.div_(2)
                optimizer.step()
        return dict(model.state_dict())

    torch.testing.assert_close(run(lambda ctx: main(ctx, True)), run(lambda ctx: main(ctx, False)))


@pytest.mark.parametrize("text", ["dear", "bytescheduler"])
@pytest.mark.parametrize("reparametrize", [prune_one_weight, nn.utils.weight_norm])
@pytest.mark.filterwarnings("ignore:.*weight_norm.* is deprecated")
def test_a_weight_that_a_hook_computes_trains_as_with_ddp(text, reparametrize):
    def main(ctx, text):
        model, _ = make_linear_model(ctx)
        reparametrize(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for _ in range(3):
                optimizer.zero_grad()
                model(rank_inputs(ctx)).square().mean().backward()
                optimizer.step()
        return dict(model.state_dict())

    torch.testing.assert_close(run(lambda ctx: main(ctx, text)), run(lambda ctx: main(ctx, "ddp")))


@pytest.mark.parametrize("loading_ranks", [[0], [0, 1]])
def test_replicas_that_differ_cause_a_warning(loading_ranks, recwarn):
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with gt.attach(model, optimizer, strategy=gt.DDP(), ctx=ctx):
            if ctx.rank in loading_ranks:
                model.load_state_dict(WEIGHTS)
            take_steps(ctx, model, optimizer, 100)

    run(main)
    assert any(warning.category is RuntimeWarning for warning in recwarn) == (loading_ranks == [0])


def test_a_line_search_on_each_workers_own_loss_is_refused():
    def main(ctx):
        model, _ = make_linear_model(ctx)
        optimizer = torch.optim.LBFGS(model.parameters(), line_search_fn="strong_wolfe")
        with gt.attach(model, optimizer, strategy=gt.DDP(), ctx=ctx):
            pass

    with pytest.raises(StrategyError, match="LBFGS"):
        run(main)


def test_converting_the_model_is_refused():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with gt.attach(model, optimizer, strategy=parse("dear"), ctx=ctx):
            model.double()(rank_inputs(ctx).double()).sum().backward()

    with pytest.raises(RunError, match="was converted"):
        run(main)


@pytest.mark.parametrize(("num_discarded", "warns"), [(1, True), (2, False)])
def test_discarding_part_of_a_step_warns(num_discarded, warns, recwarn):
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        with gt.attach(model, optimizer, strategy=parse("top_k"), ctx=ctx, num_microbatches=2):
            for num_passes in (num_discarded, 2):
                optimizer.zero_grad()
                for _ in range(num_passes):
                    model(rank_inputs(ctx)).sum().backward()
            optimizer.step()

    run(main)
    assert any(warning.category is RuntimeWarning for warning in recwarn) == warns
