"""A sentence-transformers model, with the other texts of a batch as negatives."""

import tempfile

import inputs
from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss
from transformers import DistilBertConfig, DistilBertModel, set_seed

set_seed(0)
with tempfile.TemporaryDirectory() as folder:
    DistilBertModel(DistilBertConfig(vocab_size=64, dim=32, hidden_dim=64, n_layers=1, n_heads=2)).save_pretrained(
        folder
    )
    inputs.make_tokenizer().save_pretrained(folder)
    model = SentenceTransformer(folder)
trainer = SentenceTransformerTrainer(
    model,
    SentenceTransformerTrainingArguments(**inputs.TRAINER),
    train_dataset=Dataset.from_dict({"anchor": inputs.make_texts(0), "positive": inputs.make_texts(1)}),
    loss=MultipleNegativesRankingLoss(model, gather_across_devices=True),
)
trainer.train(resume_from_checkpoint=inputs.latest_checkpoint())
