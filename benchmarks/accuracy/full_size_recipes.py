"""The torchtitan recipes that `full_size.py` simulates. torchtitan 0.4 takes its options from such functions."""

from dataclasses import dataclass

from torchtitan.components.data import ConcatThenSplitPackingConfig
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.config.transform import AsyncTensorParallelTransform, apply_transforms
from torchtitan.distributed.activation_remat import ActivationRematConfig
from torchtitan.models.llama3 import build_model_config
from torchtitan_recipes.data import c4_document_capacity
from torchtitan_recipes.models.llama3 import llama3_8b, llama3_70b

SEQ_LEN = 8192


@dataclass(kw_only=True, slots=True)
class AlternateMatmulRemat(ActivationRematConfig):
    """The selective checkpointing of December 2024, which recomputed every second matmul: wk, wo and w3.

    w1 and w3 are one matmul now. Recomputing it in every second block takes the same time and memory.
    """

    def apply(self, model, **options):
        ActivationRematConfig.apply(self, model, **options)
        for block in list(model.layers.children())[::2]:
            block.configure_remat_regions(self.save_regions, [*self.recompute_regions, "*w13*"])


def with_local_data(config):
    config.hf_assets_path = "tests/assets/tokenizer"
    config.dataloader.dataset = ConcatThenSplitPackingConfig(dataset=DATASETS["c4_test"])
    config.metrics.enable_tensorboard = False
    return config


def default_8b():
    """Today's defaults at the published batch size."""
    config = with_local_data(llama3_8b(SEQ_LEN))
    config.training.num_tokens_per_microbatch_per_dp_rank = 2 * SEQ_LEN
    return config


def compiled_8b():
    """The published run with compiled blocks: no CUDA graphs, and a loss that is neither chunked nor compiled."""
    config = default_8b()
    config.loss = config.loss.loss_fn
    config.training.disable_cuda_graphs = True
    config.activation_remat = AlternateMatmulRemat(save_regions=["*"], recompute_regions=["*wo.*"])
    config.model.local_compile_regions.remove("loss")
    return config


def eager_8b():
    """The published run without `torch.compile`."""
    config = compiled_8b()
    config.model.local_compile_regions.clear()
    return config


def tensor_parallel_8b():
    """The published run with eight-way tensor and sequence parallelism, at 12 sequences per replica."""
    config = compiled_8b()
    config.parallelism.tensor_parallel_degree = 8
    regions = config.model.local_compile_regions
    config.model = build_model_config("8B", seq_len=SEQ_LEN, parallelism=config.parallelism)
    config.model.local_compile_regions = regions
    config.training.num_tokens_per_microbatch_per_dp_rank = 12 * SEQ_LEN
    config.dataloader.max_num_documents = c4_document_capacity(12 * SEQ_LEN)
    return config


def async_tensor_parallel_8b():
    """The same, with collectives that overlap their matmuls."""
    transform = AsyncTensorParallelTransform(enable_sequence_parallel=True, disable_inplace_wgrad_accum=True)
    return apply_transforms(tensor_parallel_8b(), [transform])


def pipelined_70b():
    """Eight-way tensor parallelism, four pipeline stages and FSDP."""
    config = with_local_data(llama3_70b(SEQ_LEN))
    config.training.num_tokens_per_microbatch_per_dp_rank = SEQ_LEN
    config.parallelism.pipeline_parallel_degree = config.parallelism.num_pp_microbatches = 4
    return config
