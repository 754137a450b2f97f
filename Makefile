# `make help` lists the targets. The included file has the variables and the less common targets.
include tools/targets.mk
.DEFAULT_GOAL := setup
.PHONY: help demo test check test-ci test-release setup docs packages bench clean

help: ## List the targets
	@awk -F ':.* ## ' '/^[a-z].*## / { printf "%-28s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

demo: $(RUN_STAMP) ## Install what Fofoca needs to run, and tour a local three-node cluster
	@$(BIN)/fofoca lab demo

# mypy uses only one core, so the tests run beside it.
test: setup ## Run the checks, the quick tests and one real path through each main use
	@$(MAKE) --no-print-directory --jobs=2 --keep-going check quick-tests

check: setup ## Run ruff, mypy and the checks of the C code
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/clang-format --dry-run --Werror $(C_SOURCES)
	@$(BIN)/python -m node.containers.runtime.programs --check

# Simulations use virtual time, so the steps that wait or use only one core can run beside them.
test-ci: ## Run make test, the simulations and one real path for each feature
	@.ci/make-each setup test '-j2 -k test-simulations packages-for-tests check-systems docs' test-real-paths

test-release: ## Run all other tests, which takes hours (needs root)
	@.ci/make-each $(RELEASE_PARTS)

setup: $(STAMP) ## Create .venv with the development tools and, as root on Debian or Ubuntu, install LXC
	@tools/prepare-host

docs: $(VENV)/.docs ## Build the manual in site/
	@$(BIN)/python tools/manual_site.py
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build

packages: packaging-tools ## Build the packages in dist/ [FORMATS='deb rpm tarball sources'] [FAST=1]
	@$(BIN)/python -m tools.packages $(FORMATS:%=--format=%) $(if $(FAST),--fast)

bench: setup $(VENV)/hyperqueue/.complete ## Run the headline comparisons (needs root, Slurm and Serf)
	@PATH=$(abspath $(BIN)):$$PATH $(BIN)/python benchmarks/headline.py --hyperqueue $(abspath $(VENV))/hyperqueue/bin/python

clean: ## Delete .venv, built files and caches
	rm -rf $(VENV) build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
