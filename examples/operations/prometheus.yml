# Scrapes one cluster. Replace the targets, and put these files next to this one:
#   prometheus.token   cleancut keys token metrics --name prometheus --for 365d --out prometheus.token
#   ca.pem             tls/ca.pem from the folder of `cleancut keys init`
# The rules and the dashboard need job names that begin with "cleancut", and group by the label `cluster`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # List every coordinator, because each checks its own disk and its own access to the store.
  - job_name: cleancut-coordinators
    scheme: https
    tls_config:
      ca_file: ca.pem
    authorization:
      credentials_file: prometheus.token
    static_configs:
      - targets: [c1.example:7400, c2.example:7400, c3.example:7400]
        labels:
          cluster: shop

  # The port in each worker's listen=.
  - job_name: cleancut-workers
    authorization:
      credentials_file: prometheus.token
    static_configs:
      - targets: [worker-1.example:7600, worker-2.example:7600]
        labels:
          cluster: shop
