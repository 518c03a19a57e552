# make_site.py fills `pages` and adds the navigation.
site_name: cluster-reconciler
docs_dir: pages
extra_css: [site.css]

theme:
  font: false # Web fonts would need a network.
  features: [content.code.copy, navigation.footer]

plugins:
  # Unlike the default, this keeps a key such as max_failures one word.
  - search: { separator: '[\s\-,;:!=\[\]()"`/]+|\.(?!\d)' }

# Only syntax that Git hosts render too.  No Mermaid, since its script needs a network.
markdown_extensions:
  - toc:
      permalink: true
      # Headings get the same anchors as in the repository.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - pymdownx.highlight
  - pymdownx.superfences
