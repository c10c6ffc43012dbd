# Scrapes one Leaseward cluster. Use one job for each cluster. Paths are relative to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: leaseward
    scheme: https
    tls_config:
      ca_file: ca.pem
    authorization:
      credentials_file: metrics.token
    static_configs:
      - targets: ["10.0.0.11:7420", "10.0.0.12:7420", "10.0.0.13:7420"]
