"""``zkcoord exporter``: metrics for Prometheus. Begin with `command`; `scrape` reads what `metrics` names."""
