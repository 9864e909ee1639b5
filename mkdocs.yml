# `make docs` builds the site into site/.
site_name: hora
site_description: Collective communication for data-parallel PyTorch
theme:
  name: material
  font: false # Use system fonts, so that the site makes no external requests.
  features: [content.code.copy, navigation.top, navigation.tabs, navigation.footer]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Light }
strict: true
# The architecture page lists the decision records.
validation:
  links: { anchors: warn }
  nav: { omitted_files: ignore }
extra_css: [site.css]
hooks: [tools/site_home.py, tools/site_sources.py, tools/site_search.py]
markdown_extensions: [pymdownx.highlight, pymdownx.superfences, toc: { permalink: true }]
plugins:
  - search:
      # jieba inserts \u200b between Chinese words.
      separator: '[\s\u200b\u3000\-、。，．？！；：（）]+'
nav:
  - Get started:
      - Home: index.md
      - Installation: installation.md
      - Quickstart: quickstart.md
      - DDP and FSDP: guides/torch-distributed.md
      - Migrating from Horovod: guides/migrating-from-horovod.md
      - Examples: guides/examples.md
      - FAQ: faq.md
  - Guides:
      - guides/training.md
      - guides/dividing-a-model.md
      - guides/balancing.md
      - guides/loading.md
      - guides/trainers.md
      - guides/sharded-data.md
      - guides/verify.md
      - guides/collectives.md
      - guides/running.md
      - guides/large-hosts.md
      - guides/several-hosts.md
      - guides/schedulers.md
      - guides/restarts.md
      - guides/elastic.md
      - guides/gpus.md
      - guides/inference.md
      - guides/frameworks.md
      - guides/cpp.md
      - guides/diagnosis.md
      - guides/troubleshooting.md
  - Benchmarks:
      - Training: guides/benchmarks.md
      - Collectives: guides/benchmarks-collectives.md
  - Concepts:
      - Data parallelism: concepts/data-parallelism.md
      - Averaging in the backward pass: concepts/wrap-optimizer.md
      - Divided calls: concepts/divided-calls.md
      - Verification: concepts/verification.md
      - The optimizer's step: concepts/optimizer-step.md
      - Hierarchical allreduce: concepts/hierarchical.md
      - Imbalanced data: concepts/imbalanced-data.md
      - Compression: concepts/compression.md
      - Sharded update: concepts/sharded-update.md
      - Local SGD and DiLoCo: concepts/local-sgd.md
      - Gossip: concepts/gossip.md
      - Parameter servers: concepts/parameter-server.md
  - Internals:
      - Architecture: architecture.md
      - The gradient reducer: concepts/reducer.md
      - The launcher: concepts/launcher.md
      - Negotiation: concepts/negotiation.md
      - Fusion: concepts/fusion.md
      - Zero copy: concepts/zero-copy.md
      - Process sets: concepts/process-sets.md
      - Threading: concepts/threading.md
      - Commits and recovery: concepts/recovery.md
      - Patches: concepts/patches.md
      - Gloo and MPI: concepts/plugins.md
      - GPU internals: concepts/gpus.md
  - Reference:
      - Overview: reference.md
      - API:
          - reference/runtime.md
          - reference/operations.md
          - reference/optimizer.md
          - reference/data.md
          - reference/elastic.md
          - reference/frameworks.md
          - reference/launch.md
          - reference/errors.md
      - reference/commands.md
      - Environment variables: variables.md
      - reference/wrap-optimizer.md
      - reference/wrap-loader.md
      - reference/torch-distributed.md
      - reference/launchers.md
      - reference/fault-tolerance.md
      - reference/gpus.md
  - Development:
      - development/testing.md
      - development/extending.md
      - development/benchmarking.md
      - development/releasing.md
  - 中文:
      - 快速开始: zh/quickstart.md
      - torch.distributed 后端（DDP、FSDP）: zh/torch-distributed.md
      - 从 Horovod 迁移: zh/migrating-from-horovod.md
      - 多机训练: zh/several-hosts.md
      - 容错训练: zh/elastic.md
      - 数据并行: zh/concepts.md
