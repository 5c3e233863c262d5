"""TRL's DPO, with a frozen reference model."""

import inputs
from datasets import Dataset
from trl import DPOConfig, DPOTrainer

pairs = {"prompt": inputs.make_texts(0), "chosen": inputs.make_texts(1), "rejected": inputs.make_texts(2)}
trainer = DPOTrainer(
    inputs.make_llama(),
    ref_model=inputs.make_llama(),
    args=DPOConfig(**inputs.TRAINER),
    train_dataset=Dataset.from_dict(pairs),
    processing_class=inputs.make_tokenizer(),
)
trainer.train(resume_from_checkpoint=inputs.latest_checkpoint())
