# Example Prometheus configuration for a local three-store cluster.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - flaredb.rules.yml

scrape_configs:
  # Use one job per cluster, with a name that starts with flaredb (flaredb-staging). The rules and the dashboard
  # distinguish clusters by job.
  - job_name: flaredb
    metrics_path: /metrics
    # Keeps FlareDB's labels, such as namespace and region, if the target has labels of the same name.
    honor_labels: true
    # Stores on other hosts need a token with the monitor grant, unless they run with --insecure.
    # scheme: https
    # tls_config: {ca_file: ca.crt}
    # authorization: {credentials_file: prometheus.token}
    static_configs:
      # The HTTP port of each store (--http-addr).
      - targets: ["127.0.0.1:50061", "127.0.0.1:50062", "127.0.0.1:50063"]
