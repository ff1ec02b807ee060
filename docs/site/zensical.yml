# stage.py copies this file to build/ and appends the navigation. Paths are relative to that folder.
site_name: Cleancut
docs_dir: site-source
site_dir: site
theme:
  font: false # Use system fonts, so that pages load none from third parties.
  features: [content.code.copy, navigation.footer, search.highlight]
validation:
  invalid_links: true
  invalid_link_anchors: true
markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true
      # Generate the same anchors as GitHub, so that links work in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
