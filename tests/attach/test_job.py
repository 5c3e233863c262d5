"""A script that gets its data from the job trains as it does in a single process. Fixed clusters."""

import copy
import math
from collections import Counter
from functools import partial

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import geartrain as gt
from geartrain.attach.data import work_split
from geartrain.common.errors import GeartrainError
from geartrain.core.splits import share_ranges
from tests.trainer.example_loops import (
    DATASET,
    INPUTS,
    SCRIPTS,
    Unattached,
    contrastive_loop,
    epoch_loop,
    flat_weights,
    gan,
    make_model,
    summed_loop,
)
from tests.trainer.loops import run


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("name", SCRIPTS)
def test_ddp_equals_the_unmodified_script(name, workers):
    expected = SCRIPTS[name](Unattached)
    for result in run(lambda ctx: SCRIPTS[name](partial(gt.attach, strategy="ddp")), workers):
        torch.testing.assert_close(result, expected)


@pytest.mark.parametrize("workers", [1, 2])
def test_a_loop_that_asks_for_the_end_of_its_step_gets_whole_batches(workers):
    def main(ctx):
        sizes = []
        result = contrastive_loop(partial(gt.attach, strategy="ddp"), lambda job, rows: sizes.append(len(rows)))
        return result, sizes

    for result, sizes in run(main, workers):
        torch.testing.assert_close(result, contrastive_loop(Unattached))
        assert set(sizes[4:]) == {4} and len(sizes) < 6 * 17 / workers


@pytest.mark.parametrize("strategy", ["diloco:period=4", "diloco:period=4,delay=2", "ddp:codec=bf16"])
@pytest.mark.parametrize("script", [epoch_loop, gan])
def test_workers_with_two_optimizers_end_with_one_model(script, strategy):
    first, second = run(lambda ctx: script(partial(gt.attach, strategy=strategy)))
    torch.testing.assert_close(first, second, rtol=0, atol=0)


@pytest.mark.extended
def test_under_auto_the_faster_worker_takes_more():
    def main(ctx):
        sizes = []

        def on_batch(job, rows):
            sizes.append(len(rows))
            ctx.clock.sleep(len(rows) * (1 + 2 * ctx.rank))

        return epoch_loop(partial(gt.attach, strategy="auto"), on_batch), sizes[-2]

    (result, fast), (_, slow) = run(main)
    assert (fast, slow) == (9, 3)
    torch.testing.assert_close(result, epoch_loop(Unattached))


@pytest.mark.extended
@pytest.mark.parametrize(("slowdown", "shares"), [(1.02, [50, 50]), (3, [75, 25]), (1000, [99, 1])])
def test_under_auto_a_fixed_cluster_divides_its_batch_once(slowdown, shares):
    def main(ctx):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        sizes = []
        with gt.attach(model, optimizer, strategy="auto:exact=true", ctx=ctx) as job:
            for inputs in job.shard(torch.utils.data.DataLoader(torch.ones(6000, 1), batch_size=100)):
                slow_rank = 1 if job.step < 30 else 0
                ctx.clock.sleep(len(inputs) * (slowdown if ctx.rank == slow_rank else 1))
                sizes.append(len(inputs))
                optimizer.zero_grad()
                model(inputs).square().mean().backward()
                optimizer.step()
        return sizes

    after_split_test = [sizes[19:] for sizes in run(main)]
    assert after_split_test == [[50] * 5 + [share] * 36 for share in shares]


@given(
    sizes=st.lists(st.integers(1, 9), min_size=1, max_size=4),
    nodes=st.lists(st.tuples(st.integers(1, 9), st.integers(1, 3)), min_size=1, max_size=4),
    split=st.sampled_from(
        [work_split.split_each_batch, work_split.split_between_batches, partial(work_split.split_with_limit, limit=2)]
    ),
)
def test_each_sample_has_the_weight_that_it_has_in_one_process(sizes, nodes, split):
    batches = share_ranges(sizes)
    ranges = share_ranges([share for share, _ in nodes])
    weights = Counter()
    for rows, (_, num_workers) in zip(ranges, nodes, strict=True):
        counts = set()
        for worker in range(num_workers):
            share = work_split.BatchShare(
                start=rows.start, stop=rows.stop, batch=ranges[-1].stop, worker=worker, num_workers=num_workers
            )
            microbatches = split(batches, share)
            counts.add(len(microbatches))
            for microbatch in microbatches:
                weights.update(dict.fromkeys(microbatch.samples, microbatch.weight / len(microbatch.samples)))
        assert len(counts) == 1
    assert all(math.isclose(weights[row], 1 / len(batch) / len(batches)) for batch in batches for row in batch)


@given(st.lists(st.integers(1, 9), min_size=1, max_size=4), st.integers(0, 4), st.booleans())
def test_a_whole_share_has_only_whole_batches_even_as_fillers(sizes, count, has_all_passes):
    batches = [list(rows) for rows in share_ranges(sizes)]
    counted = []
    for start, stop in [(0, 9 * count), (9 * count, 36)]:
        share = work_split.BatchShare(start=start, stop=stop, batch=36, is_whole=True, has_all_passes=has_all_passes)
        microbatches = work_split.split_step(batches, share)
        assert all(microbatch.samples in batches for microbatch in microbatches)
        assert len(microbatches) == len(batches) or not has_all_passes
        counted += [microbatch.samples for microbatch in microbatches if microbatch.weight]
    assert counted == batches


def start(strategy="ddp"):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    return model, optimizer, gt.attach(model, optimizer, strategy=strategy)


def take_step(model, optimizer, rows):
    optimizer.zero_grad()
    model(INPUTS[rows]).square().mean().backward()
    optimizer.step()


@pytest.mark.parametrize("workers", [1, 3])
def test_tracked_values_are_those_of_the_whole_batches(workers):
    def main(ctx):
        model, optimizer, job = start()
        means = []
        for (rows,) in job.shard(DataLoader(DATASET, 20)):
            job.track(row=rows.float().mean(), one=1)
            take_step(model, optimizer, rows)
            if job.step != 2:
                means.append(job.metrics())
        with pytest.raises(GeartrainError, match="single numbers, but rows"):
            job.track(rows=torch.ones(2))
        job.finish()
        return means

    for means in run(main, workers):
        assert means == [pytest.approx({"row": row, "one": 1}) for row in (9.5, 39.5, 60)]


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("stop", [4, 6])
def test_a_checkpoint_has_the_position_in_the_data(workers, stop):
    def main(ctx, saved=None):
        model, optimizer, job = parts = start("diloco:period=3")
        loader = job.shard(DataLoader(DATASET, 16, shuffle=True))
        checkpoint = None
        if saved:
            torch.manual_seed(1)
            for part, state in zip(parts, saved[ctx.rank][1], strict=True):
                part.load_state_dict(state)
        for _ in job.epochs(3):
            for (rows,) in loader:
                take_step(model, optimizer, rows)
                if job.step == stop:
                    checkpoint = copy.deepcopy([part.state_dict() for part in parts])
        job.finish()
        return flat_weights(model), checkpoint, job.step

    whole = run(main, workers)
    resumed = run(partial(main, saved=whole), workers)
    assert torch.equal(resumed[0][0], whole[0][0]) and resumed[0][2] == 12


@pytest.mark.parametrize("options", [{}, {"generator": torch.Generator}])
def test_the_order_follows_what_the_first_worker_draws_between_epochs(options):
    def main(ctx, is_plain=False):
        model, optimizer, job = start()
        if is_plain:
            job.finish()
            job = Unattached()
        torch.manual_seed(3)
        loader = job.shard(DataLoader(DATASET, 16, shuffle=True, **{key: make() for key, make in options.items()}))
        for _ in job.epochs(3):
            for (rows,) in loader:
                take_step(model, optimizer, rows)
            if job.is_main:
                list(DataLoader(DATASET, 32))  # as an evaluation does
        job.finish()
        return flat_weights(model)

    torch.testing.assert_close(run(main, 2)[0], run(partial(main, is_plain=True), 1)[0])


def test_peeking_uses_no_step_and_a_break_starts_a_new_epoch():
    def main(ctx):
        model, optimizer, job = start()
        loader = job.shard(DataLoader(DATASET, 2), coupled_loss=False)
        next(iter(loader))
        seen = []
        for _ in range(2):
            for (rows,) in loader:
                take_step(model, optimizer, rows)
                seen += rows.tolist()
                if job.step % 2 == 0:
                    break
        mean = job.mean(ctx.rank)
        job.finish()
        return seen, mean, torch.rand(()).item()

    first, second = run(main)
    assert first[:2] == ([0, 2, 0, 2], 0.5) and second[:2] == ([1, 3, 1, 3], 0.5)
    assert first[2] != second[2]  # although the script has seeded both alike


def test_local_data_counts_by_its_size():
    def main(ctx):
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        with gt.attach(model, optimizer, strategy="ddp") as job:
            for values in job.shard(DataLoader(torch.ones(10) if ctx.rank else torch.zeros(70), 10), local=True):
                optimizer.zero_grad()
                (model.bias - values).square().mean().backward()
                optimizer.step()
        return model.bias.item(), job.step

    assert run(main)[0] == pytest.approx((0.125, 8))


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("strategy", ["ddp", "local_sgd:period=1"])
def test_a_summed_loss_with_unequal_shares_equals_the_unmodified_script(strategy, accumulate):
    def main(ctx):
        return summed_loop(partial(gt.attach, strategy=strategy), accumulate=accumulate, max_share=[3, 9][ctx.rank])

    for result in run(main):
        torch.testing.assert_close(result, summed_loop(Unattached, accumulate=accumulate))


@pytest.mark.parametrize("local", [False, True])
def test_local_updates_treat_a_sum_as_the_mean_times_the_global_batch_size(local):
    def main(ctx, reduction):
        model, optimizer, job = start("local_sgd:period=3")
        loader = DataLoader(INPUTS[:35] if local and ctx.rank else INPUTS[:56], 7)
        for inputs in job.shard(loader, local=local, loss_reduction=reduction):
            losses = model(inputs).square().mean(1) / 10
            loss = losses.sum() if reduction == "sum" else 7 * losses.mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        job.finish()
        return flat_weights(model)

    torch.testing.assert_close(run(partial(main, reduction="sum")), run(partial(main, reduction="mean")))


def test_an_optimizer_that_is_not_attached_is_an_error():
    def main(ctx):
        model = nn.Linear(4, 1)
        with gt.attach(model, torch.optim.SGD([model.weight]), strategy="diloco"):
            take_step(model, torch.optim.SGD([model.bias]), [0])

    with pytest.raises(GeartrainError, match="without being attached"):
        run(main)


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda job: job.shard(DataLoader(DATASET, sampler=DistributedSampler(DATASET, 2, 0))), "twice"),
        (lambda job: job.shard([1, 2]), "job.steps"),
        (lambda job: job.shard(DataLoader(DATASET, 8), max_share=3), "only 6"),
        (lambda job: list(job.shard(DataLoader(DATASET, 8))), "num_microbatches"),
        (lambda job: list(job.shard(DataLoader(DATASET, sampler=[job.ctx.rank]))), "different batches"),
        (lambda job: job.epochs(1), "job.shard"),
        (lambda job: job.shard(DataLoader(DATASET, 8), loss_reduction="none"), "got 'none'"),
        (lambda job: job.steps(1, loss_reduction="sum"), "batch_size"),
        (
            lambda job: [job.set_loss_denominator(3) for _ in job.steps(1, batch_size=4, loss_reduction="sum")],
            "no denominator",
        ),
    ],
)
def test_data_that_cannot_be_divided_is_refused(misuse, message):
    def main(ctx):
        with start()[2] as job, pytest.raises(GeartrainError, match=message):
            misuse(job)

    run(main)


def linear_job(optimizer_class=torch.optim.Adam):
    model = nn.Linear(2, 2)
    return model, optimizer_class(model.parameters(), lr=0.1)


def run_epochs(model, optimizer, *bounds):
    """Return the job's step at the start of each epoch."""
    steps = {}
    with gt.attach(model, optimizer) as job:
        loader = job.shard(DataLoader(torch.ones(12, 2), 4))
        for epoch in job.epochs(*bounds):
            steps[epoch] = job.step
            for rows in loader:
                model(rows).mean().backward()
                optimizer.step()
    return steps


@pytest.mark.parametrize("bounds", [(3,), (1, 4), (0, 6, 2), (2, 2), (0,)])
def test_epochs_are_those_of_range(bounds):
    for steps in run(lambda ctx: run_epochs(*linear_job(), *bounds)):
        assert steps == {epoch: 3 * index for index, epoch in enumerate(range(*bounds))}


@pytest.mark.parametrize(
    ("optimizer_class", "first"), [(torch.optim.Adam, 0), (torch.optim.Adam, 1), (torch.optim.SGD, 0)]
)
def test_a_script_resumes_with_its_own_first_epoch(optimizer_class, first):
    def script(ctx):
        model, optimizer = linear_job(optimizer_class)
        run_epochs(model, optimizer, first, first + 2)
        return run_epochs(model, optimizer, first + 2, first + 4)

    assert run(script) == [{first + 2: 6, first + 3: 9}] * 2


def test_steps_that_are_already_done_are_an_error():
    def script(ctx, *ranges):
        model, optimizer = linear_job()
        taken = []
        with gt.attach(model, optimizer) as job:
            for bounds in ranges:
                for step in job.steps(*bounds, batch_size=8):
                    model(torch.ones(len(job.share), 2)).mean().backward()
                    optimizer.step()
                    taken.append(step)
        return taken

    assert run(lambda ctx: script(ctx, (5, 7), (8,), (8, 8))) == [[5, 6, 7]] * 2
    with pytest.raises(GeartrainError, match=r"job\.steps\(total\)"):
        run(lambda ctx: script(ctx, (2,), (2,)))


def test_the_default_strategy_is_auto_and_the_first_worker_is_the_main_one():
    def script(ctx):
        with gt.attach(*linear_job()) as job:
            return type(job.step_hooks).__name__, job.is_main

    assert run(script) == [("FixedLoopHooks", True), ("FixedLoopHooks", False)]


def test_a_mean_can_be_weighted_by_the_samples_of_each_worker():
    def script(ctx):
        with gt.attach(*linear_job(), strategy="ddp") as job:
            value = torch.tensor([1.0, 5.0][ctx.rank], requires_grad=True)
            return job.mean(value), job.mean(value, weight=[3, 1][ctx.rank])

    assert run(script) == [(3, 2)] * 2


def resume_and_skip(skipped):
    """Resume after 3 of an epoch's 8 batches, skip some of the rest, and return the rows that were trained on."""
    model, optimizer, job = start()
    loader = job.shard(DataLoader(range(16), 2))
    state = job.state_dict()
    state["job"].update(step=3, index=3)
    job.load_state_dict(state)
    trained = []
    with job:
        for index, rows in enumerate(loader):
            if index in skipped:
                continue
            take_step(model, optimizer, rows)
            trained += rows.tolist()
    return trained


@pytest.mark.parametrize("workers", [1, 2])
def test_skipping_to_a_position_that_the_job_has_restored_is_refused(workers):
    with pytest.raises(GeartrainError, match="resume_step"):
        run(lambda ctx: resume_and_skip(range(3)), workers)


def test_bad_batches_may_be_skipped_after_resuming_and_are_reported(caplog):
    assert run(lambda ctx: resume_and_skip([0, 2, 3]), 1) == [[8, 9, 14, 15]]
    assert [record.args for record in caplog.records if record.name.endswith("attach.steps")] == [(4,), (3, 5)]


@pytest.mark.parametrize("peeks", [False, True])
def test_an_update_that_bypasses_the_sharded_loader_is_refused(peeks):
    def script(ctx):
        model, optimizer, job = start()
        loader = job.shard(DataLoader(range(16), 2))
        if peeks:
            next(iter(loader))
        with pytest.raises(GeartrainError, match="skip_first_batches"), job:
            for _ in job.epochs(1):
                for rows in DataLoader(loader.dataset, batch_sampler=loader.batch_sampler):
                    take_step(model, optimizer, rows)
        return flat_weights(model)

    torch.testing.assert_close(run(script, 1), [flat_weights(make_model())])


def test_the_gradients_of_the_last_batch_may_be_applied_after_the_loop():
    def script(ctx):
        model, optimizer, job = start()
        with job:
            for rows in job.shard(DataLoader(range(4), 4)):
                model(INPUTS[rows]).square().mean().backward()
            optimizer.step()
        return flat_weights(model)

    assert not torch.equal(run(script, 1)[0], flat_weights(make_model()))
