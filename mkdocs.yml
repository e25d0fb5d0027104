site_name: slurm-ft
site_description: Fault-tolerant PyTorch training inside one Slurm allocation
site_dir: build/site
use_directory_urls: false # so that the built site also opens from disk

theme:
  name: material
  font: false # many clusters have no internet access
  features: [navigation.sections, navigation.footer, content.code.copy]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 4

nav:
  - Start:
      - index.md
      - install.md
  - Train:
      - replicas.md
      - titan.md
      - meshes.md
      - monarch.md
      - trainer.md
      - own-loop.md
      - presets.md
  - Run:
      - jobs.md
      - several-jobs.md
      - joining.md
      - submitit.md
      - checkpoints.md
      - restarts.md
      - rollback.md
      - monitoring.md
      - troubleshooting.md
      - gpus.md
      - kubernetes.md
  - Administer:
      - administration.md
      - security.md
  - Background:
      - how-it-works.md
      - performance.md
      - limits.md
      - changelog.md
  - Look up:
      - commands.md
      - settings.md
      - run-folder.md
      - patches.md
  - Python API:
      - api-training.md
      - api-runs.md
      - api-meshes.md
      - api-native.md
