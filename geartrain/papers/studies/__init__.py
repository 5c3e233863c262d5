"""Published results, one TOML file per paper, and the paper-specific models that reproduce them."""
