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
  - Start:
      - index.md
      - install.md
  - Your program:
      - trainer.md
      - own-loop.md
      - presets.md
      - replicas.md
      - titan.md
  - Running:
      - submitting.md
      - checkpoints.md
      - restarts.md
      - gpus.md
      - monitoring.md
      - troubleshooting.md
  - Elsewhere:
      - containers.md
      - kubernetes.md
      - python.md
      - administration.md
      - nodes.md
  - Reference:
      - commands.md
      - settings.md
      - restart-policy.md
      - run-folder.md
      - api.md
      - patches.md
      - limits.md
      - glossary.md
  - Design:
      - how-it-works.md
      - decisions.md
      - performance.md
