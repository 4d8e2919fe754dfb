# Discovers every server and every agent with a service through the local agent.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: mesh
    # authorization: {credentials: SCRAPE_TOKEN}  # with ACLs
    consul_sd_configs:
      - server: 127.0.0.1:8500
        # token: DISCOVER_TOKEN  # with ACLs
    relabel_configs:
      # Only an agent sets this metadata. Other nodes are external hosts, which must not receive the token.
      - source_labels: [__meta_consul_metadata_consul_version]
        regex: .+
        action: keep
      # Merge a host's services into one target: its agent exports the metrics of all local sidecars.
      - source_labels: [__meta_consul_address]
        target_label: __address__
        replacement: $1:8506  # ports.metrics
      - source_labels: [__meta_consul_node]
        target_label: node
      - source_labels: [__meta_consul_dc]
        target_label: datacenter
