# make demo   run a guided tour: three local nodes run jobs, survive an agent crash and a host failure, and are removed
# make test   run the checks (ruff, mypy), the quick tests, and one real path through each main use
# make test-ci   run make test, the simulations and one real path for each feature, as CI does (as root, this installs servers, firewalls and a browser)
# make confined-demo, make confined-test   run make demo or make test as in a default Docker container (needs root)
# make test-release   run all other tests, which takes hours (needs root)
# make test-PART   run one of the CI_PARTS or RELEASE_PARTS below, such as make test-browsers
# make test-long   run all of pytest's long tests that need no emulated host
# make test-hosts-short   install the package on one emulated host, use it, and reboot the host (needs root)
# make test-hosts [DEBIAN=12] [SUITE=two_hosts|three_hosts|ansible|checkout]   test the package on emulated hosts that boot systemd (needs root)
# make packages [FORMATS='deb rpm tarball sources'] [FAST=1]   build the packages in dist/ (see packaging/README.md)
# make docs   build the manual as a searchable site in site/, and check its links
# make test-fast   run make test without its lab
# make test-references   verify tests/*/reference against real Slurm and Docker (needs root and the packages listed in the scripts there)
# make test-system-container   check a Debian system container in a running lab of two nodes (builds an image)
# make test-compose-project   compare a project with PostgreSQL, Redis and nginx on Podman and in a running lab of two nodes
# make test-executor   run CPython's executor tests from Debian's package in a running lab, cold and warm
# make bench   run the headline comparisons and redraw the chart of docs/reference/benchmarks.md (about 20 minutes; needs root, Slurm and Serf)
# make simulate [SEED=0] [SEEDS=20] [PROCESSES=1] [OPTIONS=--help]   run random workloads and faults on simulated clusters of real agents
# make test-overload   simulate an overloaded cluster of 1,000 nodes
# Each target first creates a virtual environment in .venv. As root on Debian or Ubuntu, it also installs LXC and related packages.

VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.complete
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
LAB_PARTS := test-end-to-end test-browsers test-alerts test-packages test-older-releases test-benchmarks
HOST_PARTS := test-one-host test-two-hosts test-three-hosts test-ansible test-checkout
RELEASE_PARTS := $(LAB_PARTS) test-models test-overload test-planted-faults test-fresh-seeds test-released $(HOST_PARTS)
RUN_PART = $(BIN)/python -m pytest $(PYTEST_ARGUMENTS) --part=$(@:test-%=%)

.PHONY: setup demo simulate bench check docs requirements packages package-pins packaging-tools deb check-debian-upgrade clean
.PHONY: confined-demo confined-test test test-fast quick-tests test-ci test-release $(CI_PARTS) $(RELEASE_PARTS)
.PHONY: test-long long-tests long-tests-in-real-time long-simulations extended-tests
.PHONY: packages-for-tests host-for-tests host-images test-hosts test-hosts-short
.PHONY: test-references test-system-container test-compose-project test-executor

setup: $(STAMP)
	@tools/prepare-host

# If a C compiler is available, the setup also builds the helper programs that start containers.
$(STAMP): requirements/development.txt pyproject.toml tools/make-venv $(C_SOURCES)
	@tools/prepare-host
	@tools/make-venv $(VENV)
	@touch $@

demo: setup
	@$(BIN)/fofoca lab demo

# mypy uses only one core, so the tests run beside it.
test: setup
	@$(MAKE) --no-print-directory --jobs=2 --keep-going check quick-tests

quick-tests: setup
	@$(BIN)/python -m pytest $(PYTEST_ARGUMENTS) -m "not long"

test-fast: check
	@$(BIN)/python -m pytest $(PYTEST_ARGUMENTS) -m "not long" --ignore=tests/end_to_end

confined-demo confined-test:
	@tools/confined $(MAKE) --no-print-directory $(@:confined-%=%)

test-ci:
	@.ci/make-each setup test docs packages-for-tests $(CI_PARTS)

test-release:
	@.ci/make-each $(RELEASE_PARTS)

test-simulations test-models: setup
	@$(RUN_PART)

test-real-paths: packages-for-tests
	@$(RUN_PART)

test-packages: packaging-tools

packaging-tools: setup
	@tools/prepare-host packages

$(LAB_PARTS): host-for-tests
	@$(RUN_PART)

$(HOST_PARTS):
	@$(MAKE) --no-print-directory test-hosts SUITE=$(subst -,_,$(@:test-%=%))

test-planted-faults: setup
	@$(BIN)/python -m tests.simulation --planted

test-fresh-seeds: setup
	@$(BIN)/python -m tests.simulation --workload all --seed $$(date +%s) --seeds $(FRESH_SEEDS) --processes $$(nproc) --keep-going

test-released: host-for-tests
	@$(BIN)/python -m tests.upgrade.released_tests $(if $(RELEASE),--release $(RELEASE)) $(FILES) -- $(OPTIONS)

test-long: setup
	@$(MAKE) --no-print-directory --keep-going docs long-tests

long-tests: long-tests-in-real-time long-simulations extended-tests

long-tests-in-real-time: test-real-paths test-end-to-end test-older-releases

long-simulations: test-simulations test-models

extended-tests: test-browsers test-alerts test-packages test-benchmarks

packages-for-tests: setup
	@tools/prepare-host test

host-for-tests: packages-for-tests
	@$(BIN)/python -m tests.downloads

test-hosts: host-images
	@FOFOCA_HOSTS_DEBIAN=$(DEBIAN) $(BIN)/python -m pytest -n0 -vv --durations=10 tests/hosts/test_$(SUITE).py

test-hosts-short: host-images
	@FOFOCA_HOSTS_DEBIAN=$(DEBIAN) $(BIN)/python -m pytest -n0 -vv --durations=10 tests/hosts/test_one_host.py -m short

host-images: packaging-tools
	@tools/prepare-host hosts
	@$(BIN)/python -m tests.hosts build --debian $(DEBIAN)

test-references: setup
	@$(BIN)/python -m tests.node.slurm.conformance
	@$(BIN)/python -m tests.end_to_end.docker.conformance

test-system-container: setup
	@FOFOCA=$(BIN)/fofoca tools/check-system-container

test-executor: setup
	@$(BIN)/python benchmarks/functions/conformance.py

test-compose-project: setup
	@$(BIN)/python -m tests.end_to_end.docker.shop_scenario

simulate: setup
	@$(BIN)/python -m tests.simulation --seed $(SEED) --seeds $(SEEDS) --processes $(PROCESSES) $(OPTIONS)

test-overload: setup
	@FOFOCA_TEST_LARGE=1 $(BIN)/python -m pytest -n0 tests/sim/faults/test_overload.py

bench: setup $(VENV)/hyperqueue/.complete
	@PATH=$(abspath $(BIN)):$$PATH $(BIN)/python benchmarks/headline.py --hyperqueue $(abspath $(VENV))/hyperqueue/bin/python

# HyperQueue gets its own environment, so that its dependencies do not change Fofoca's.
$(VENV)/hyperqueue/.complete: | $(STAMP)
	@$(BIN)/python -m venv $(@D)
	@$(@D)/bin/python -m pip --disable-pip-version-check --quiet install 'hyperqueue==0.27.*'
	@touch $@

check: setup
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/clang-format --dry-run --Werror $(C_SOURCES)
	@$(BIN)/python -m node.containers.runtime.programs --check

docs: $(VENV)/.docs
	@$(BIN)/python tools/manual_site.py
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build

$(VENV)/.docs: requirements/docs.txt $(STAMP)
	@$(BIN)/python -m pip --disable-pip-version-check --quiet install --require-hashes -r requirements/docs.txt
	@touch $@

# Pin every dependency with its file hashes. The output must not name a registry, which a test verifies.
requirements: setup
	@tools/pin-requirements

packages: packaging-tools
	@$(BIN)/python -m tools.packages $(FORMATS:%=--format=%) $(if $(FAST),--fast)

package-pins: setup
	@$(BIN)/python -m tools.packages --update-pins

# Where the programs cannot be bundled, this builds a package for the running Debian or Ubuntu release.
deb: setup
	@tools/make-deb

# Upgrade a temporary Debian 12 with a running cluster to Debian 13. Requires root, and takes several minutes.
check-debian-upgrade:
	@tools/fresh-debian tools/check-debian-upgrade --in-temporary-system

clean:
	rm -rf $(VENV) build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
