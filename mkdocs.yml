site_name: geartrain
site_description: One training strategy, written once, on any cluster
docs_dir: docs
site_dir: build/site
use_directory_urls: false
exclude_docs: "*.py*"

theme:
  name: material
  font: false # no fonts from elsewhere: pages ask the network for nothing
  features:
    - navigation.indexes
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

extra_css:
  - images/site.css

nav:
  - Home: index.md
  - Tutorials:
      - tutorials/quickstart.md
      - tutorials/notebook.md
  - How-to guides:
      - simulate.md
      - how-to/attach.md
      - how-to/calibrate.md
      - how-to/check.md
      - how-to/choose-a-strategy.md
      - how-to/does-not-fit.md
      - how-to/emulate.md
      - how-to/graphs.md
      - how-to/hugging-face.md
      - how-to/lightning.md
      - how-to/on-a-cluster.md
      - how-to/plan.md
      - how-to/predict.md
      - how-to/sparse-linear.md
      - how-to/spiking.md
      - how-to/sweep.md
      - how-to/train.md
      - how-to/write-a-strategy.md
  - Reference:
      - reference/api.md
      - reference/architectures.md
      - reference/cli.md
      - reference/clusters.md
      - reference/compression.md
      - reference/errors.md
      - reference/glossary.md
      - reference/report.md
      - reference/security.md
      - reference/strategies.md
      - reference/tasks.md
      - reference/workloads.md
      - reference/papers/msfusion.md
      - reference/papers/abs-sgd.md
      - reference/papers/distgnn.md
      - reference/papers/inter-op.md
      - reference/papers/bytescheduler.md
      - reference/papers/spp.md
      - reference/papers/manycore-snn.md
      - reference/papers/hybridsgd.md
      - reference/papers/gnn-characterization.md
      - reference/papers/daso.md
      - reference/papers/adascale.md
      - reference/papers/paro.md
      - reference/papers/msann.md
      - reference/papers/galvatron.md
      - reference/papers/gear-training.md
      - reference/papers/stanza.md
      - reference/papers/sasg.md
      - reference/papers/ampnet.md
      - reference/papers/one-weird-trick.md
      - reference/papers/osdp.md
      - reference/papers/dt-fm.md
      - reference/papers/symsgd.md
  - Explanation:
      - explanation/accuracy.md
      - explanation/architecture.md
      - explanation/baselines.md
      - explanation/device-time.md
      - explanation/memory.md
      - explanation/parallelism.md
      - explanation/splitting.md
      - explanation/step-graph.md
      - explanation/validate.md
      - explanation/studies/universal-perf.md
      - explanation/studies/hw-scaling.md
      - explanation/studies/large-scale-archs.md
      - explanation/studies/index.md
      - explanation/studies/leading-edge.md
      - explanation/dl-systems-survey.md
      - decisions.md

markdown_extensions:
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
