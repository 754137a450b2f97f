# The variables and the less common targets of the Makefile. tests/README.md describes the targets test-PART.

VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.complete
RUN_STAMP := $(VENV)/.runs
C_SOURCES := $(shell find node/containers/runtime/native -name "*.[ch]")
# Distribute tests by file, because a file's tests share a lab. pytest-xdist's groups have no effect with pytest 9.2.
PYTEST_ARGUMENTS ?= -n auto --dist loadfile --no-loadscope-reorder
DEBIAN ?= 13
SUITE ?= one_host
SEED ?= 0
SEEDS ?= 20
PROCESSES ?= 1
FRESH_SEEDS ?= 10
# Without cached bytecode, every pytest worker would compile every test file again.
unexport PYTHONDONTWRITEBYTECODE

# tests/suites.py assigns the tests to parts.
CI_PARTS := test-simulations test-real-paths
LAB_PARTS := test-end-to-end test-browsers test-alerts test-packages test-older-releases test-benchmarks test-windows
HOST_PARTS := test-one-host test-two-hosts test-three-hosts test-nfs-homes test-ansible test-selinux test-checkout
RELEASE_PARTS := $(LAB_PARTS) test-models test-overload test-planted-faults test-fresh-seeds $(HOST_PARTS)
RELEASE_PARTS += test-command-server
PRIVILEGED_TESTS := tests/end_to_end/test_main_uses.py tests/fofoca/test_sync.py tests/fofoca_cli/test_copying_in.py
PRIVILEGED_TESTS += $(addprefix tests/node/,agent base config containers features files gateway host images network security volumes)
RUN_PART = $(BIN)/python -m pytest $(PYTEST_ARGUMENTS) --part=$(@:test-%=%)

.PHONY: simulate requirements package-pins packaging-tools has-python
.PHONY: check-systems wine confined-demo confined-test test-fast quick-tests $(CI_PARTS) $(RELEASE_PARTS)
.PHONY: packages-for-demo packages-for-tests host-for-tests host-images test-hosts test-hosts-short
.PHONY: test-references test-system-container test-compose-project test-executor

# $(error) prints a single line, while a failed command would add a line of make's own.
has-python:
	$(if $(shell PYTHON='$(PYTHON)' tools/find-python),,$(error Fofoca needs Python 3.15. To get it, install uv and run `uv python install 3.15`, or set PYTHON to its path))

# If a C compiler is available, the setup also builds the helper programs that start containers.
$(RUN_STAMP): requirements/run.txt requirements/build.txt pyproject.toml tools/make-venv $(C_SOURCES) | packages-for-demo
	@tools/make-venv $(VENV) requirements/run.txt requirements/build.txt
	@touch $@

$(STAMP): requirements/development.txt pyproject.toml tools/make-venv $(C_SOURCES) | has-python
	@tools/prepare-host
	@tools/make-venv $(VENV) requirements/development.txt
	@touch $@ $(RUN_STAMP)

quick-tests: setup
	@$(BIN)/python -m pytest $(PYTEST_ARGUMENTS) -m "not long"

check-systems: setup ## Run mypy for macOS and Windows on the client and the simulator
	@files=$$($(BIN)/python -m tests.style.client_code) && for system in darwin win32; do \
		$(BIN)/mypy --platform $$system --cache-dir .mypy_cache/$$system --follow-imports silent \
			--no-warn-unreachable --no-warn-unused-ignores $$files || exit; done

test-fast: check ## Run make test without its lab
	@$(BIN)/python -m pytest $(PYTEST_ARGUMENTS) -m "not long" --ignore=tests/end_to_end

confined-demo: ## Run make demo as in a Docker container (needs root)
	@tools/confined $(MAKE) --no-print-directory demo

confined-test: setup ## Run the quick tests that depend on privileges as in a Docker container (needs root)
	@tools/confined $(BIN)/python -m pytest $(PYTEST_ARGUMENTS) -m "not long" $(PRIVILEGED_TESTS)

test-simulations test-models: setup
	@$(RUN_PART)

test-real-paths: packages-for-tests
	@$(RUN_PART)

test-packages: packaging-tools

test-windows: wine

wine: setup
	@tools/prepare-host windows

packaging-tools: setup
	@tools/prepare-host packages

$(LAB_PARTS): host-for-tests
	@$(RUN_PART)

$(HOST_PARTS):
	@$(MAKE) --no-print-directory test-hosts SUITE=$(subst -,_,$(@:test-%=%))

test-command-server: host-for-tests
	@FOFOCA_COMMAND_SERVER=always $(BIN)/python -m pytest -n0 tests/end_to_end/test_main_uses.py tests/end_to_end/slurm

test-planted-faults: setup
	@$(BIN)/python -m tests.simulation --planted

test-fresh-seeds: setup
	@$(BIN)/python -m tests.simulation --workload all --seed $$(date +%s) --seeds $(FRESH_SEEDS) --processes $$(nproc) --keep-going

packages-for-demo: has-python
	@tools/prepare-host demo

packages-for-tests: setup
	@tools/prepare-host test

host-for-tests: packages-for-tests
	@$(BIN)/python -m tests.downloads

test-hosts: host-images ## Test the package on emulated hosts [DEBIAN=12] [SUITE=two_hosts]
	@FOFOCA_HOSTS_DEBIAN=$(DEBIAN) $(BIN)/python -m pytest -n0 -vv --durations=10 tests/hosts/test_$(SUITE).py

test-hosts-short: host-images ## Install and use the package on one emulated host
	@FOFOCA_HOSTS_DEBIAN=$(DEBIAN) $(BIN)/python -m pytest -n0 -vv --durations=10 tests/hosts/test_one_host.py -m short

host-images: packaging-tools
	@tools/prepare-host hosts
	@$(BIN)/python -m tests.hosts build --debian $(DEBIAN)

test-references: setup ## Compare the stored references with real Slurm and Docker
	@$(BIN)/python -m tests.fofoca_cli.slurm.conformance
	@$(BIN)/python -m tests.end_to_end.docker.conformance

test-system-container: setup ## Check a system container in a running lab of two nodes
	@FOFOCA=$(BIN)/fofoca tools/check-system-container

test-executor: setup ## Run CPython's executor tests in a running lab
	@$(BIN)/python benchmarks/functions/conformance.py

test-compose-project: setup ## Compare a project on Podman and in a running lab of two nodes
	@$(BIN)/python -m tests.end_to_end.docker.shop_scenario

simulate: setup ## Run random workloads and faults [SEED=0] [SEEDS=20] [PROCESSES=1] [OPTIONS=--help]
	@$(BIN)/python -m tests.simulation --seed $(SEED) --seeds $(SEEDS) --processes $(PROCESSES) $(OPTIONS)

test-overload: setup
	@FOFOCA_TEST_LARGE=1 $(BIN)/python -m pytest -n0 tests/sim/faults/test_overload.py

# HyperQueue gets its own environment, so that its dependencies do not change Fofoca's.
$(VENV)/hyperqueue/.complete: | $(STAMP)
	@$(BIN)/python -m venv $(@D)
	@$(@D)/bin/python -m pip --disable-pip-version-check --quiet install 'hyperqueue==0.27.*'
	@touch $@

$(VENV)/.docs: requirements/docs.txt $(STAMP)
	@$(BIN)/python -m pip --disable-pip-version-check --quiet install --require-hashes -r requirements/docs.txt
	@touch $@

# Pin every dependency with its file hashes. The output must not name a registry, which a test verifies.
requirements: setup
	@tools/pin-requirements

package-pins: setup
	@$(BIN)/python -m tools.packages --update-pins
