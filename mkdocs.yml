# `make docs` builds the manual into site/. The build uses no network.
site_name: Fofoca
site_description: A masterless cluster scheduler for batch jobs and services
strict: true
# Link to page.html instead of page/, so that the site also works without a web server.
use_directory_urls: false

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - search.highlight
    - search.suggest
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

plugins:
  - search

markdown_extensions:
  - toc:
      permalink: true
      toc_depth: 3
      # Generate the same anchors as code hosts do, so that links work in the site and in plain Markdown.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

nav:
  - Overview: index.md
  - quickstart.md
  - concepts.md
  - Guides:
      - guides/batch-jobs.md
      - Files and workflows: guides/workflows.md
      - guides/task-logs.md
      - guides/cron-jobs.md
      - guides/slurm.md
      - guides/services.md
      - guides/compose.md
      - guides/images.md
      - guides/volumes.md
      - guides/volume-backups.md
      - guides/ingress.md
      - guides/system-containers.md
      - guides/operations.md
      - guides/secrets.md
      - guides/sites.md
      - guides/capacity-planning.md
      - guides/purchase-planning.md
      - guides/python.md
  - Operations:
      - operations/install.md
      - operations/network.md
      - operations/security.md
      - operations/local-accounts.md
      - operations/devices.md
      - operations/compute-nodes.md
      - operations/scheduling-policy.md
      - operations/accounting.md
      - operations/placement.md
      - operations/overcommit.md
      - operations/high-availability.md
      - operations/backup.md
      - operations/maintenance.md
      - operations/upgrade.md
      - operations/monitoring.md
      - operations/console.md
      - operations/troubleshooting.md
  - Reference:
      - reference/cli.md
      - reference/job-options.md
      - reference/configuration.md
      - reference/http-api.md
      - reference/python-client.md
      - reference/python-api.md
      - reference/simulator.md
      - reference/trace-formats.md
      - reference/limits.md
      - reference/benchmarks.md
  - Internals:
      - internals/architecture.md
      - internals/gossip.md
      - internals/queue.md
      - internals/store.md
      - internals/isolation.md
      - internals/kernel-settings.md
      - internals/stored-formats.md
