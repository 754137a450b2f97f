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
  - offline

# The hook takes the navigation from docs/index.md, and adds local copies of the scripts that the theme would download.
hooks:
  - tools/manual_site.py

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
