# Example Prometheus configuration for stores that run as pods. With the Prometheus Operator, set `honorLabels: true` on the
# endpoint of the ServiceMonitor or PodMonitor instead.
rule_files:
  - flaredb.rules.yml

scrape_configs:
  - job_name: flaredb
    # Keeps FlareDB's namespace label if the target has one too. The dashboard needs this.
    honor_labels: true
    # Remove these three for stores that run with --insecure. The token needs the monitor grant. A certificate does not
    # list the address of its pod, so server_name is the host of the client service.
    scheme: https
    tls_config: {ca_file: ca.crt, server_name: flaredb.default.svc.cluster.local}
    authorization: {credentials_file: prometheus.token}
    kubernetes_sd_configs:
      - role: pod
    relabel_configs:
      # The port named http (--http-addr) of the pods labelled app.kubernetes.io/name=flaredb.
      - source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_name, __meta_kubernetes_pod_container_port_name]
        regex: flaredb;http
        action: keep
      - source_labels: [__meta_kubernetes_namespace]
        target_label: kubernetes_namespace
      # The rules and the dashboard distinguish clusters by job. This assumes one cluster in a Kubernetes namespace.
      - source_labels: [__meta_kubernetes_namespace]
        target_label: job
        replacement: flaredb-$1
      # A pod's address changes when it is recreated, and its name in a StatefulSet does not.
      - source_labels: [__meta_kubernetes_pod_name]
        target_label: instance
