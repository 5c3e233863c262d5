"""Traces a module as it is, without the options and the structure that `trace_model` adds."""

from geartrain.simulator.models.tracing.tracer import meta_batch, trace_step


def trace_workload(module, example_inputs, loss_fn, **settings):
    def step(meta_module, samples):
        return loss_fn(meta_module(*(meta_batch(example, samples) for example in example_inputs)))

    return trace_step(module, step, **settings)
