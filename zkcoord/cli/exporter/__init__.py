"""``zkcoord exporter``: metrics for Prometheus."""
