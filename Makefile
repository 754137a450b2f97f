# make demo   run a guided tour: three local nodes run jobs, survive an agent crash and a host failure, and are removed
# make test   run all checks (ruff, mypy) and the main test suite
# make test-long   run the long tests: upgrades, browsers, packages, conformance and load
# make test-hosts [DEBIAN=12] [SUITE=two_hosts|three_hosts|checkout]   test the package on emulated hosts that boot systemd (needs root)
# make docs   build the manual as a searchable site in site/, and check its links
# make test-fast   run all checks, and the quick tests that need neither root nor real agents or containers
# make test-references   verify tests/*/reference against real Slurm and Docker (needs root and the packages listed in the scripts there)
# make test-system-container   check a Debian system container in a running lab of two nodes (builds an image)
# make test-compose-project   compare a project with PostgreSQL, Redis and nginx on Podman and in a running lab of two nodes
# make bench   run the headline comparisons and redraw the chart of docs/reference/benchmarks.md (about 15 minutes; needs root, Slurm and Serf)
# make test-overload   simulate an overloaded cluster of 1,000 nodes
# Each target first creates a virtual environment in .venv. As root on Debian or Ubuntu, it also installs LXC and related packages.

VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.complete
# Distribute tests by file, because a file's tests share a lab. pytest-xdist's groups have no effect with pytest 9.2.
PYTEST_ARGUMENTS ?= -n auto --dist loadfile --no-loadscope-reorder
DEBIAN ?= 13
SUITE ?= one_host
# These tests start real agents, containers or etcd servers.
PROCESS_TESTS := tests/benchmarks tests/end_to_end tests/upgrade tests/node/lab tests/node/agent/test_memory.py \
	tests/node/containers/allocations tests/node/containers/runtime tests/node/contract/test_runtime_contract.py \
	tests/node/ledger/test_etcd_ledger.py tests/node/ledger/test_record_migration.py

.PHONY: setup demo bench test-overload test test-fast test-references host-for-tests test-long test-hosts test-system-container test-compose-project check docs requirements deb check-debian-upgrade clean

setup: $(STAMP)
	@tools/prepare-host

# If a C compiler is available, the setup also builds the helper programs that start containers.
$(STAMP): requirements/development.txt pyproject.toml tools/make-venv $(wildcard node/containers/runtime/native/*.[ch])
	@tools/prepare-host
	@tools/make-venv $(VENV)
	@touch $@

demo: setup
	@$(BIN)/fofoca lab demo

# The checks do not need the system packages for the tests, which can take minutes to install.
test:
	@$(MAKE) --no-print-directory --jobs=2 check docs host-for-tests
	@$(BIN)/python -m pytest $(PYTEST_ARGUMENTS) -m "not long"

test-long: host-for-tests
	@$(BIN)/python -m pytest $(PYTEST_ARGUMENTS) -m long

test-hosts: setup
	@tools/prepare-host hosts
	@FOFOCA_HOSTS_DEBIAN=$(DEBIAN) $(BIN)/python -m pytest -n0 -vv --durations=10 tests/hosts/test_$(SUITE).py

test-fast: check
	@$(BIN)/python -m pytest $(PYTEST_ARGUMENTS) -m "not (slow or root or lxc or long)" $(PROCESS_TESTS:%=--ignore=%)

host-for-tests: setup
	@tools/prepare-host test

test-references: setup
	@$(BIN)/python -m tests.node.slurm.conformance
	@$(BIN)/python -m tests.end_to_end.docker.conformance

test-system-container: setup
	@FOFOCA=$(BIN)/fofoca tools/check-system-container

test-compose-project: setup
	@$(BIN)/python -m tests.end_to_end.docker.shop_scenario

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
	@$(BIN)/clang-format --dry-run --Werror node/containers/runtime/native/*.[ch]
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

# Build a package for the running Debian or Ubuntu release, in dist/.
deb: setup
	@tools/make-deb

# Upgrade a temporary Debian 12 with a running cluster to Debian 13. Requires root, and takes several minutes.
check-debian-upgrade:
	@tools/fresh-debian tools/check-debian-upgrade --in-temporary-system

clean:
	rm -rf $(VENV) build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
