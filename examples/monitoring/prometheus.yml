# Scrapes the nodes of one mesh. docs/operate/monitoring.md says how to create the token.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules.yml]

scrape_configs:
  - job_name: collect
    scheme: https # http, if the nodes have no certificate
    authorization: &token
      credentials_file: collect.token
    static_configs: &nodes
      - targets: ["node-a:8700", "node-b:8700"]

  - job_name: collect-tasks # up to six series for each named task
    scheme: https
    metrics_path: /metrics/tasks
    scrape_interval: 60s
    authorization: *token
    static_configs: *nodes

  - job_name: collect-sites # eleven series for each site; remove this job if you have no sites
    scheme: https
    metrics_path: /metrics/sites
    scrape_interval: 60s
    authorization: *token
    static_configs: *nodes
