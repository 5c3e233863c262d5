"""TRL's GRPO, which trains on what the model generates."""

import inputs
from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer


def sum_of_characters(completions, **others):
    return [float(sum(text.encode())) for text in completions]


trainer = GRPOTrainer(
    inputs.make_llama(),
    reward_funcs=sum_of_characters,
    args=GRPOConfig(num_generations=4, max_completion_length=3, **inputs.TRAINER),
    train_dataset=Dataset.from_dict({"prompt": inputs.make_texts()[:8]}),
    processing_class=inputs.make_tokenizer(),
)
trainer.train(resume_from_checkpoint=inputs.latest_checkpoint())
