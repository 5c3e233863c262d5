"""Text classification with the Transformers Trainer, with dropout and dynamic padding."""

import inputs
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments, set_seed


def tokenize(texts):
    return [{**tokenizer(text), "label": len(text) % 2} for text in texts]


def accuracy(result):
    return {"accuracy": (result.predictions.argmax(-1) == result.label_ids).mean()}


set_seed(0)
tokenizer = inputs.make_tokenizer()
trainer = Trainer(
    BertForSequenceClassification(BertConfig(**inputs.TRANSFORMER)),
    TrainingArguments(eval_strategy="epoch", fp16=True, **inputs.TRAINER),
    train_dataset=tokenize(inputs.make_texts()),
    eval_dataset=tokenize(inputs.make_texts(1)),
    processing_class=tokenizer,
    compute_metrics=accuracy,
)
# BERT's loss ignores the number of items, for which the Trainer would multiply it by the number of ranks.
trainer.model_accepts_loss_kwargs = False
trainer.train(resume_from_checkpoint=inputs.latest_checkpoint())
