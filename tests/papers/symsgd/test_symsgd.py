"""SymSGD against scikit-learn, and the properties of its Jacobians and projections."""

import numpy as np
import pytest
from scipy import sparse
from sklearn.linear_model import SGDClassifier, SGDRegressor

import geartrain as gt
from geartrain.common.errors import RunError, StrategyError
from geartrain.papers.shared.fingerprint import strategy_fingerprint
from geartrain.papers.shared.setups import changed_cluster
from geartrain.papers.shared.sparse_linear.libsvm import load_package_word_counts
from geartrain.papers.shared.sparse_linear.worker import import_sgd_kernels
from geartrain.papers.symsgd.method import SymSGDWorker, sample_sparse_projection
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.conformance.harness import StepRunner
from tests.engines import real_engine
from tests.graphs import SIMULATED
from tests.sparse_tasks import random_sparse_data, tiny_linear_task, trained_weight

PLAIN = {"fit_intercept": False, "shuffle": False}
TWO_EPOCHS = {"learning_rate": "constant", "eta0": 0.02, "max_iter": 2, "tol": None, **PLAIN}
LOCAL = load_cluster("local")


def cluster_of(workers_per_node):
    intra_node = {"bandwidth": "10 GB/s", "latency": "1 us"}
    nodes = [{"devices_per_node": workers_per_node}]
    return changed_cluster("ethernet-100g", nodes=nodes, topology={"intra_node": intra_node})


@pytest.mark.parametrize("l2", [0, 0.1])
@pytest.mark.parametrize(
    ("options", "workers"), [("combiner=full", 5), ("combiner=full,period=7", 2), ("projection_dim=30", 3)]
)
def test_full_combiner_equals_scikit_learn(options, workers, l2):
    data = random_sparse_data(classes=0)
    task = gt.SparseLinearTask(data, loss="squared", lr=0.02, l2=l2, **PLAIN)
    weight = trained_weight(task, f"symsgd:{options}", workers, batch=49, steps=6)  # the last batch has two samples
    np.testing.assert_allclose(weight[0], SGDRegressor(alpha=l2, **TWO_EPOCHS).fit(*data).coef_, rtol=1e-10)


@pytest.mark.parametrize(("loss", "sklearn_loss", "classes"), [("logistic", "log_loss", 3), ("hinge", "hinge", 2)])
@pytest.mark.parametrize(("strategy", "workers"), [("symsgd", 1), ("hybridsgd:replicas=1,unroll=16", 3)])
def test_classifiers_equal_scikit_learn(loss, sklearn_loss, classes, strategy, workers):
    data = random_sparse_data(classes=classes)
    task = gt.SparseLinearTask(data, loss=loss, lr=0.02, l2=0.01, **PLAIN)
    expected = SGDClassifier(sklearn_loss, alpha=0.01, **TWO_EPOCHS).fit(*data).coef_
    np.testing.assert_allclose(trained_weight(task, strategy, workers, batch=50, steps=4), expected, rtol=1e-10)


@pytest.mark.parametrize(
    ("engine", "workers_per_node", "workers"),
    [
        (SimulatedEngine, 1, 3),
        (SimulatedEngine, 8, 3),
        (SimulatedEngine, 8, 5),
        pytest.param(real_engine, 8, 2, marks=pytest.mark.extended),
    ],
)
def test_one_combiner_serves_all_classes(engine, workers_per_node, workers):
    data = random_sparse_data(classes=4)
    task = gt.SparseLinearTask(data, loss="squared_margin", lr=0.02, l2=0.1, **PLAIN)
    runner = StepRunner(gt.SymSGD(combiner="full", period=7), task, 6, 49)
    expected = SGDClassifier("squared_error", alpha=0.1, **TWO_EPOCHS).fit(*data).coef_
    for result in engine().run(runner, cluster_of(workers_per_node), workers=workers).results:
        np.testing.assert_allclose(result["weights"][0], expected, rtol=1e-9)


@pytest.mark.extended
def test_shared_memory_gives_the_result_of_messages_and_resumes(tmp_path):
    options = {"strategy": "symsgd:period=5", "workers": 3, "batch": 50, "engine": "simulated"}
    messages = gt.train(tiny_linear_task(), cluster=cluster_of(1), steps=4, **options)
    gt.train(tiny_linear_task(), cluster=cluster_of(8), steps=2, out=tmp_path, **options)
    shared = gt.train(tiny_linear_task(), cluster=cluster_of(8), steps=4, out=tmp_path, resume=True, **options)
    assert np.array_equal(shared.model.weight.detach(), messages.model.weight.detach())
    assert shared.traffic.bytes_sent_per_rank < messages.traffic.bytes_sent_per_rank / 10


def test_two_workers_beat_one_with_many_classes():
    features = np.random.default_rng(0).normal(size=(1024, 64)) / 8
    task = gt.SparseLinearTask((sparse.csr_array(features), features.argmax(1)))
    options = {"strategy": "symsgd", "steps": 2, "batch": 1024, "engine": "simulated", "cluster": "ethernet-100g"}
    one = gt.train(task, workers=1, **options)
    two = gt.train(task, workers=2, **options)
    assert two.timing.step_time < one.timing.step_time
    assert two.final_loss == pytest.approx(one.final_loss, rel=0.02)


def test_workers_of_the_local_cluster_send_no_weights():
    options = {"strategy": "symsgd:period=5", "workers": 2, "steps": 2, "engine": "simulated"}
    assert gt.train(tiny_linear_task(), cluster="local", **options).traffic.bytes_sent_per_rank == 0
    assert gt.train(tiny_linear_task(), cluster=cluster_of(1), **options).traffic.bytes_sent_per_rank > 0


def run_asynchronously(task, monkeypatch, **options):
    """Train one epoch on three workers, of which the first is slow.

    Return the weights, and `(event, rows)` for each "start" and "combine" of a run of SGD, in the order of time.
    """
    events = []
    rows_by_worker = {}
    run_sgd = SymSGDWorker._run_per_sample_sgd
    combine = SymSGDWorker._combine_results

    def logged_sgd(worker, shard, *arguments):
        rows_by_worker[worker] = shard.positions
        events.append(("start", shard.positions))
        loss = run_sgd(worker, shard, *arguments)
        if worker._ctx.rank == 0:
            worker._ctx.clock.sleep(2e-4)
        return loss

    def logged_combine(worker):
        events.append(("combine", rows_by_worker[worker]))
        combine(worker)

    monkeypatch.setattr(SymSGDWorker, "_run_per_sample_sgd", logged_sgd)
    monkeypatch.setattr(SymSGDWorker, "_combine_results", logged_combine)
    runner = StepRunner(gt.SymSGD(asynchronous=True, **options), task, 1, task.problem.num_samples)
    results = SimulatedEngine(DEFAULT_COMPUTE).run(runner, LOCAL, workers=3).results
    assert all(np.array_equal(result["weights"][0], results[0]["weights"][0]) for result in results)
    return results[0]["weights"][0].numpy(), events


def test_asynchronous_result_is_scikit_learn_in_the_order_of_arrival(monkeypatch):
    features = np.random.default_rng(0).normal(size=(120, 6))  # dense, so that none is rare
    labels = features[:, :4].argmax(1)
    task = gt.SparseLinearTask((sparse.csr_array(features), labels), loss="squared_margin", lr=0.02, **PLAIN)
    weight, events = run_asynchronously(task, monkeypatch, combiner="full", period=5)
    order = [row for event, rows in events if event == "combine" for row in rows]
    assert sorted(order) == list(range(120))
    assert order[-20:] == [row for row in range(60, 120) if row % 15 < 5]  # the others did not wait for rank 0
    classifier = SGDClassifier("squared_error", alpha=0, **TWO_EPOCHS | {"max_iter": 1})
    np.testing.assert_allclose(weight, classifier.fit(features[order], labels[order]).coef_, rtol=1e-9)


def test_rare_features_are_updated_directly_as_in_a_plain_loop(monkeypatch):
    rng = np.random.default_rng(0)
    is_rare = np.arange(12) >= 4
    features = rng.normal(size=(120, 12)) * (rng.random((120, 12)) < np.where(is_rare, 0.08, 0.6))
    assert np.array_equal(np.count_nonzero(features, axis=0) <= 120 / 5, is_rare)
    targets = features.sum(1)
    task = gt.SparseLinearTask((sparse.csr_array(features), targets), loss="squared", lr=0.05, **PLAIN)
    weight, events = run_asynchronously(task, monkeypatch, combiner="full", period=5)

    shared = np.zeros(12)
    runs = {}
    for event, rows in events:
        if event == "combine":
            initial, local, jacobian = runs.pop(rows)
            shared[:4] = local + jacobian @ (shared[:4] - initial)
            continue
        local = shared[:4].copy()
        jacobian = np.eye(4)
        for row in rows:
            frequent, rare = features[row, :4], features[row, 4:]
            error = frequent @ local + rare @ shared[4:] - targets[row]
            local -= 0.05 * error * frequent
            shared[4:] -= 0.05 * error * rare
            jacobian -= 0.05 * np.outer(frequent, frequent @ jacobian)
        runs[rows] = shared[:4].copy(), local, jacobian
    np.testing.assert_allclose(weight[0], shared, rtol=1e-9)


@pytest.mark.parametrize("engine", ["simulated", pytest.param("real", marks=[pytest.mark.extended, pytest.mark.multi])])
def test_asynchronous_defaults_follow_sequential_sgd(engine):
    data = load_package_word_counts(test=True)
    task = gt.SparseLinearTask(data, eval_data=data, l2=1e-5)
    sequential = gt.train(task, strategy="symsgd", workers=1, steps=2, batch=8192, **SIMULATED)
    ours = gt.train(task, strategy="symsgd:asynchronous=true", workers=2, steps=2, batch=8192, engine=engine)
    assert ours.quality.metrics["loss"] == pytest.approx(sequential.quality.metrics["loss"], rel=0.03)


@pytest.mark.extended
def test_asynchronous_run_resumes_exactly(tmp_path):
    options = {"strategy": "symsgd:asynchronous=true,period=5", "workers": 3, "batch": 50, "engine": "simulated"}
    whole = gt.train(tiny_linear_task(), cluster=cluster_of(8), steps=4, **options)
    gt.train(tiny_linear_task(), cluster=cluster_of(8), steps=2, out=tmp_path, **options)
    resumed = gt.train(tiny_linear_task(), cluster=cluster_of(8), steps=4, out=tmp_path, resume=True, **options)
    assert np.array_equal(resumed.model.weight.detach(), whole.model.weight.detach())


@pytest.mark.extended
def test_the_asynchronous_fingerprint_is_taken_on_one_machine():
    fingerprint = strategy_fingerprint("symsgd:asynchronous=true", tiny_linear_task())
    assert fingerprint["bytes that a worker sends in a step"] == 0


def test_asynchronous_workers_on_several_machines_are_refused():
    with pytest.raises(StrategyError, match="asynchronous=true needs all workers on one machine"):
        gt.train(tiny_linear_task(), strategy="symsgd:asynchronous=true", workers=2, steps=1, **SIMULATED)


def test_idle_workers_change_no_bit():
    task = gt.SparseLinearTask(random_sparse_data(samples=1, classes=0), loss="squared")
    assert np.array_equal(trained_weight(task, "symsgd", 3), trained_weight(task, "symsgd", 1))


def test_runs_are_reproducible():
    assert np.array_equal(*(trained_weight(tiny_linear_task(), "symsgd:projection_dim=4", 3) for _ in range(2)))


def run_logistic_sgd(initial, projection, samples=10):
    """Return the final weights, and their Jacobian times `projection`."""
    matrix, labels = random_sparse_data(samples)
    csr = (matrix.indptr.astype(np.uint64), matrix.indices.astype(np.uint32), matrix.data)
    weights = np.column_stack([initial, projection])
    targets = 2.0 * labels[:, None] - 1
    import_sgd_kernels().run_per_sample_sgd(csr, targets, weights, (0, 0.2, 1.0), 1.0, csr, np.empty((0, 0)))
    return weights[:, 0], weights[:, 1:]


def test_kernel_tracks_the_projected_jacobian():
    projection = sample_sparse_projection(np.random.default_rng(0), 30, 4)
    for samples in range(1, 6):
        _, jacobian = run_logistic_sgd(np.zeros(30), np.eye(30), samples)
        assert run_logistic_sgd(np.zeros(30), projection, samples)[1] == pytest.approx(jacobian @ projection)
        assert 0 < np.linalg.matrix_rank(jacobian - np.eye(30), tol=1e-12) <= samples


def test_logistic_error_is_second_order():
    initial, direction = np.random.default_rng(0).normal(size=(2, 30))
    final, jacobian = run_logistic_sgd(initial, np.eye(30))
    errors = [
        np.linalg.norm(run_logistic_sgd(initial + shift, np.eye(30))[0] - final - jacobian @ shift)
        for shift in (0.02 * direction, 0.01 * direction)
    ]
    assert errors[0] / errors[1] == pytest.approx(4, rel=0.05)


@pytest.mark.parametrize(("columns", "length"), [(4, 1), (16, 3)])
def test_projection_is_unbiased_with_the_published_variance(columns, length):
    rng = np.random.default_rng(0)
    trials = 4000
    _, jacobian = run_logistic_sgd(np.zeros(30), np.eye(30))
    shift = length * rng.normal(size=(1, 30))
    projections = [sample_sparse_projection(rng, 30, columns) for _ in range(trials)]
    estimates = np.repeat(shift, trials, axis=0)
    zeros = np.zeros((30, 1))  # a run from zero to zero, so that combining leaves only the Jacobian times the shift
    for estimate, each in zip(estimates, projections, strict=True):
        local = np.hstack([zeros, jacobian @ each])
        import_sgd_kernels().combine_local_result(estimate.reshape(30, 1), np.arange(30), zeros, local, each, 0, 1)
    variance = estimates.var(0).sum()
    assert np.linalg.norm(estimates.mean(0) - jacobian @ shift[0]) < 3 * np.sqrt(variance / trials)
    spectrum = np.linalg.svd(jacobian - np.eye(30), compute_uv=False) ** 2
    assert 0.95 * spectrum.sum() < variance * columns / np.sum(shift**2) < spectrum.sum() + spectrum[0]
    assert variance < np.var([jacobian @ each @ (shift[0] @ each) for each in projections], axis=0).sum() / 10


@pytest.mark.parametrize("loss", ["logistic", "squared", "hinge"])
def test_defaults_follow_sequential_sgd_and_beat_averaging(loss):
    word_counts, sections = load_package_word_counts(test=True)
    task = gt.SparseLinearTask((word_counts, sections % 2), eval_data=(word_counts, sections % 2), loss=loss)
    sequential, combined, averaged = (
        gt.train(task, strategy=strategy, workers=workers, batch=4096, steps=3, **SIMULATED).quality.metrics["loss"]
        for strategy, workers in [("symsgd", 1), ("symsgd", 4), ("hybridsgd:replicas=4", 4)]
    )
    assert combined == pytest.approx(sequential, rel=0.05) and combined < averaged


@pytest.mark.extended
def test_a_million_features():
    rows = np.arange(20_000)  # 160 GB if it were dense
    data = sparse.csr_array((np.ones(len(rows)), (rows, rows % 100 * 10_000)), shape=(len(rows), 10**6)), rows % 2
    task = gt.SparseLinearTask(data, eval_data=data)
    for strategy in task.kind.strategies:
        assert gt.train(task, strategy=strategy, workers=2, steps=1, **SIMULATED).quality.metrics["accuracy"] == 1
    with pytest.raises(StrategyError, match="combiner=projected"):
        gt.train(task, strategy="symsgd:combiner=full", workers=2, steps=1)


@pytest.mark.parametrize("strategy", ["symsgd:period=50", "hybridsgd"])
def test_divergence_is_reported(strategy):
    task = gt.SparseLinearTask(random_sparse_data(classes=0), loss="squared", lr=100)
    with pytest.raises(RunError, match="learning rate"):
        gt.train(task, strategy=strategy, workers=2, steps=20, **SIMULATED)


def test_compiled_loops_take_virtual_time():
    task = gt.SparseLinearTask(random_sparse_data(1000))
    short, long = (gt.train(task, batch=batch, steps=4, **SIMULATED).timing.step_time for batch in (100, 1000))
    assert long / short == pytest.approx(10, rel=0.1)
