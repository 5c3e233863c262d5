"""torchtitan's debug Llama with fewer layers, tokens and steps."""

from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


def tiny_llama(**options):
    config = llama3_debugmodel(seq_len=16, **options)
    del config.model.layers[2:]
    config.training.steps, config.debug.seed = 5, 0
    return config
