"""TRL's supervised fine-tuning, with LoRA."""

import inputs
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

trainer = SFTTrainer(
    inputs.make_llama(),
    args=SFTConfig(eval_strategy="epoch", **inputs.TRAINER),
    train_dataset=Dataset.from_dict({"text": inputs.make_texts()}),
    eval_dataset=Dataset.from_dict({"text": inputs.make_texts(1)}),
    processing_class=inputs.make_tokenizer(),
    peft_config=LoraConfig(task_type="CAUSAL_LM"),
)
trainer.train(resume_from_checkpoint=inputs.latest_checkpoint())
trainer.save_model()
