"""enable-monitoring (Prometheus, Alertmanager, Grafana, alert rules), and the metrics that all flows publish."""
