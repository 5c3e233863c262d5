site_name: geartrain
site_description: Train PyTorch models faster on the machines that you have.
docs_dir: docs
site_dir: build/site
use_directory_urls: false
exclude_docs: |
  *.py*
  /decisions.md

theme:
  name: material
  font: false # no fonts from elsewhere: pages ask the network for nothing
  features:
    - navigation.footer
    - content.code.copy

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            heading_level: 3
            show_root_heading: true
            show_source: false
            extensions: [docs/griffe_examples.py]
            filters: ["!^_"]
            docstring_options:
              warn_missing_types: false
              warn_unknown_params: false # grouped arguments ("low, high") and pydantic fields

hooks:
  - docs/command_help.py
  - docs/paper_figures.py

extra_css:
  - images/site.css

# An index links to these pages.
not_in_nav: |
  reference/papers/*
  reference/strategies/*

nav:
  - Home: index.md
  - Start:
      - start/install.md
      - start/train.md
      - start/chat.md
  - Train:
      - train/elastic.md
      - train/own-loop.md
      - trainers/transformers.md
      - trainers/accelerate.md
      - trainers/lightning.md
      - train/auto.md
      - train/same-model.md
      - train/sharing-work.md
      - train/operations.md
      - train/tasks.md
      - train/clusters.md
      - train/fixed-jobs.md
      - train/torchrun-programs.md
      - train/large-models.md
      - train/model-parallelism.md
      - train/item-encoders.md
      - train/special-models.md
  - Research:
      - research/lesson.md
      - research/compare.md
      - research/search.md
      - research/bandwidth.md
      - research/combine.md
      - research/write-a-strategy.md
      - research/federated.md
      - research/describe-a-cluster.md
      - research/notebooks.md
  - Predict:
      - job/predict.md
      - job/out-of-memory.md
  - How it works:
      - explanation/architecture.md
      - explanation/simulator.md
      - explanation/time.md
      - explanation/memory.md
      - explanation/accuracy.md
      - explanation/other-tools.md
  - Papers:
      - reference/papers/gear-training.md
      - reference/papers/ps-p2p-ring.md
      - reference/papers.md
      - reference/leaderboard.md
  - Reference:
      - reference/strategies/index.md
      - reference/cli.md
      - reference/job.md
      - reference/api.md
      - reference/tasks.md
      - reference/workloads.md
      - reference/clusters.md
      - reference/architectures.md
      - reference/errors.md
      - reference/stored-formats.md
      - reference/security.md
      - reference/glossary.md

markdown_extensions:
  - tables
  - md_in_html
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
