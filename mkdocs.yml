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

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false # read the source, so that the build needs no torch
            docstring_style: google
            filters: ["!^_", "!^show$"] # show() is click's hook for printing an exception
            heading_level: 3
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Home: index.md
  - Tutorials:
      - tutorial.md
      - quickstart.md
      - training-scripts.md
      - training-loops.md
      - titan.md
  - How-to guides:
      - frameworks.md
      - protection.md
      - sbatch-scripts.md
      - launchers.md
      - saving.md
      - resuming.md
      - gpus.md
      - planning.md
      - containers.md
      - kubernetes.md
      - keeper.md
      - staging.md
      - compile-caches.md
      - health.md
      - monitoring.md
      - python-api.md
      - mesh.md
      - monarch.md
      - troubleshooting.md
      - administrators.md
      - devcluster.md
      - kubecluster.md
  - Reference:
      - commands.md
      - api-runs.md
      - api-training.md
      - api-mesh.md
      - api-native.md
      - environment.md
      - settings.md
      - restart-policy.md
      - moving.md
      - timeouts.md
      - report.md
      - run-folder.md
      - versions.md
      - patches.md
      - slurm-versions.md
      - compatibility.md
      - limits.md
      - glossary.md
  - Design:
      - how-it-works.md
      - healing.md
      - weights.md
      - performance.md
      - native.md
      - security.md
      - decisions.md
