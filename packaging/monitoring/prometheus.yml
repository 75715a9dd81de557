# Example configuration that scrapes one cluster. Start each node with --http (see docs/operate/monitor.md).
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: marmot
    static_configs:
      - targets: ["127.0.0.1:9180"]
    # A node that accepts connections from other machines requires its token:
    # authorization: { credentials_file: /etc/prometheus/marmot-token }
