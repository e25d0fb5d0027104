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
  - Guide:
      - index.md
      - install.md
      - trainer.md
      - own-loop.md
      - presets.md
      - replicas.md
      - titan.md
      - meshes.md
      - monarch.md
      - submitting.md
      - checkpoints.md
      - monitoring.md
      - troubleshooting.md
      - changelog.md
  - Administrators:
      - administration.md
      - slurm-settings.md
      - health.md
      - nodes.md
      - security.md
  - Elsewhere:
      - containers.md
      - kubernetes.md
      - python.md
  - "Reference: programs":
      - frameworks.md
      - keep.md
      - preset-reference.md
      - torchft.md
      - titan-reference.md
      - titan-data.md
      - api.md
  - "Reference: runs":
      - commands.md
      - settings.md
      - requirements.md
      - jobs.md
      - launching.md
      - gpus.md
      - reports.md
      - messages.md
      - run-folder.md
  - "Reference: recovery":
      - protection.md
      - restarts.md
      - restart-policy.md
      - saving.md
      - state.md
      - patches.md
      - limits.md
      - glossary.md
  - Design:
      - how-it-works.md
      - decisions.md
      - performance.md
