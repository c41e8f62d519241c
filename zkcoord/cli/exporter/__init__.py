"""``zkcoord exporter``: metrics for Prometheus. Begin with `command`; `scrape` reads, and `metrics` formats."""
