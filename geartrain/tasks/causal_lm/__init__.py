"""Fine-tuning of Hugging Face causal language models on text and conversations."""
