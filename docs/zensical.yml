# make_site.py fills `pages` and adds the navigation.
site_name: cluster-reconciler
docs_dir: pages

theme:
  font: false # Web fonts would need a network.
  features: [content.code.copy, navigation.footer]

plugins:
  # Keys such as max_failures and budget.total stay one word.
  - search: { separator: '[\s,;:!=\[\]()"`/]+|\.(?!\w)' }

# Only syntax that Git hosts render too.  Mermaid stays text, since its script needs a network.
markdown_extensions:
  - toc:
      permalink: true
      # Headings get the same anchors as in the repository.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - pymdownx.highlight
  - pymdownx.superfences
