#!/bin/sh -ex
# Two jobs and a third that waits for them, and what the workflow used. Snakemake takes no account but one that
# its user has run jobs in, if there is any: test_slurm_conformance.py may have.
cat >Snakefile <<'EOF'
rule sum:
    input: expand("part.{n}", n=[1, 2])
    output: "sum"
    shell: "cat {input} > {output}"
rule part:
    output: "part.{n}"
    shell: "echo {wildcards.n} > {output}; test -n $SLURM_JOB_ID"
EOF
snakemake --executor slurm --jobs 2 --default-resources mem_mb=700 runtime=5 slurm_account=users \
    --slurm-init-seconds-before-status-checks 1 --seconds-between-status-checks 1 --slurm-efficiency-report
[ "$(cat sum)" = "1
2" ]
grep rule_part efficiency_report_*.csv
