# An example scrape configuration. List every node as a target, because each node reports only its own metrics.
global:
  scrape_interval: 15s
rule_files: [fofoca.rules.yml]
scrape_configs:
  - job_name: fofoca
    static_configs:
      - targets: ["n1:8642", "n2:8642", "n3:8642"]
