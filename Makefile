# make demo       three members on this machine, no root       make demo-ui     the same in Prefect's UI
# make test       five minutes: unit tests; real etcd, S3 and Prefect; when root, the README on real hosts
# make test-slow  all other tests that need no hosts
# make test-hosts all other tests on real hosts; needs root   make coverage    which lines the tests run
# make test-all   all three, and costly variants of their tests: before a release
# make lint       style, types, imports, shell scripts        make bench       measurements
# make audit      known vulnerabilities of the packages that constraints.txt pins; asks the network
# make interruptions  flows that change members, killed, powered off and checked for unsynced data, and the services: three hours
# make robustness  random histories of faults on real hosts, then the advice: SEED=1 COUNT=150, or HISTORY='empty 1 2'
# make soak       Prefect with two workers and two clusters under random faults: two hours, or MINUTES=30
# make lab-up N=3 hosts to play with                          make lab-status, make lab-down
#
# Each target sets up what it needs: a virtual environment in .venv and, when root on Debian or Ubuntu, packages.

SHELL := /bin/sh
# Where compiled modules are not kept, each process that a test starts compiles ours again: half a CPU-second.
unexport PYTHONDONTWRITEBYTECODE
VENV ?= .venv
N ?= 3
WORKERS ?= 4
# The major version that Zensical's theme asks for.
MERMAID_VERSION := 12.4.1
BIN := $(VENV)/bin
PIP := PYTHONWARNINGS=ignore $(BIN)/python -m pip install -q --disable-pip-version-check -c constraints.txt
PYTEST := $(BIN)/python -m pytest
# Files in the order in which they are named, the long ones first: at the end many short ones keep all workers busy.
PARALLEL = -n $(WORKERS) --dist loadfile --no-loadscope-reorder
SHELL_SCRIPTS = $(shell find flows tasks deployments tests tools -name '*.sh') $(wildcard .ci/*)
TEST_PACKAGES := openssh-server strace csh tcsh fish zsh age zstd postgresql nginx-light curl jq
S3_PACKAGES := debian-archive-keyring
LAB_PACKAGES := systemd-container debootstrap openssh-client iproute2 e2fsprogs ca-certificates

.DEFAULT_GOAL := help
.PHONY: help venv dev demo demo-ui test test-slow test-hosts test-all coverage dist interruptions promises soak robustness lint bench audit audit-here docs pictures dashboards kubernetes-fields test-tools lab-tools lab-up lab-down lab-status releases s3-server azurite prometheus clean

help:
	@sed -n 's/^# \{0,1\}//p' Makefile | sed '/^$$/q'

$(BIN)/python:
	@PYTHON="$(PYTHON)" .ci/venv $(VENV)

$(VENV)/.run: pyproject.toml constraints.txt | $(BIN)/python
	@echo "installing etcd-flows into $(VENV)"
	@$(PIP) -e '.[demo]'
	@touch $@

$(VENV)/.dev: pyproject.toml constraints.txt | $(BIN)/python
	@echo "installing etcd-flows and its test tools into $(VENV)"
	@$(PIP) -e '.[azure,demo,dev]'
	@touch $(VENV)/.run $@

venv: $(VENV)/.run
dev: $(VENV)/.dev

demo: $(VENV)/.run
	@$(BIN)/etcd-flows demo

demo-ui: $(VENV)/.run
	@$(BIN)/etcd-flows demo --ui

# The parts of docs/ that are made from the code (a test compares); then the site, in build/site.
docs: $(VENV)/.dev $(BIN)/zensical
	$(BIN)/python -m tools.reference
	@$(MAKE) -s build/mermaid.min.js || echo 'NOT INCLUDED: the program that draws the diagrams; the site loads it from a CDN'
	$(BIN)/python -m tools.site
	@echo "to read it: $(BIN)/python -m http.server -b 127.0.0.1 -d build/site"

$(BIN)/zensical: | $(BIN)/python
	@$(PIP) zensical

# The site has its own copy of the program that draws the diagrams, so that it needs no internet access. Needs npm.
build/mermaid.min.js:
	mkdir -p build
	cd build && tar -xzf "$$(npm pack --silent mermaid@$(MERMAID_VERSION))" --strip-components=2 package/dist/mermaid.min.js

# Grafana's dashboards, as they are shipped; a test compares.
dashboards: $(VENV)/.dev
	$(BIN)/python -m tools.dashboards.generate

# The table with which Kubernetes objects are decoded, after a release was added to the generator; needs Go.
kubernetes-fields: $(VENV)/.dev
	$(BIN)/python -m tools.generate_kubernetes_fields

# Of docs/ui.md, taken anew with a real server, a real cluster and Debian's Chromium (or CHROMIUM=path).
pictures: $(VENV)/.dev
	@.ci/packages chromium
	@$(PIP) playwright pillow
	$(BIN)/python -m tools.pictures

lint: $(VENV)/.dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/shellcheck $(SHELL_SCRIPTS)

# `make test`, `make test-slow` and `make test-hosts` have no test in common, and CI runs all three. They leave out the
# tests that are marked `extended`; each says why, mostly which cheaper test is like it.
README_TESTS := tests/e2e/test_tutorial.py
test: SELECTED = -m 'not extended and not slow' $(README_TESTS) tests/component tests/unit
test-slow: SELECTED = -m 'not extended and slow' tests/component tests/unit
test-hosts: SELECTED = -m 'not extended and slow' tests/e2e tests/bench
test-all: SELECTED = --hypothesis-profile=thorough tests/e2e tests/component tests/bench tests/unit
# Several files in a row each run a Kubernetes control plane; on two cores, commands time out with more workers.
test-all: WORKERS = 2
test-slow test-hosts test-all: azurite prometheus
test test-slow test-hosts test-all: $(VENV)/.dev test-tools lab-tools releases s3-server
	$(PYTEST) $(PARALLEL) --durations=15 $(SELECTED)

# Which lines and branches the tests run, also in the processes that they start; not those that are killed, or that
# run the installed wheel. Some tests only: TESTS=tests/unit/plans.
coverage: TESTS ?= tests/component tests/unit
coverage: $(VENV)/.dev $(BIN)/coverage test-tools releases s3-server azurite prometheus
	rm -rf build/coverage
	$(BIN)/coverage run -m pytest $(PARALLEL) -m 'not extended' $(TESTS)
	$(BIN)/coverage combine -q
	$(BIN)/coverage html -d build/coverage/html
	$(BIN)/coverage report --skip-covered --sort=-miss

$(BIN)/coverage: | $(BIN)/python
	@$(PIP) 'coverage>=7.10.3'

# The files of a release. Users install the wheel with the versions in constraints.txt.
dist: $(BIN)/python
	@$(PIP) build
	rm -rf dist
	$(BIN)/python -m build
	cp constraints.txt dist/
	cd dist && sha256sum -- * >SHA256SUMS

interruptions: $(VENV)/.dev lab-tools releases
	$(PYTEST) -v tests/e2e/every_sync.py tests/e2e/every_interruption.py tests/e2e/every_restore.py \
		tests/e2e/every_operation.py tests/e2e/every_service.py

# Breaks each part of a cluster in turn, and collects on what check-cluster promises. Some only: FAULTS='peer.key'.
promises: $(VENV)/.dev test-tools lab-tools releases
	FAULTS='$(FAULTS)' $(PYTEST) -sv tests/e2e/every_fault.py

# The service under random faults. Some only: FAULTS=worker.
soak: MINUTES ?= 120
soak: $(VENV)/.dev test-tools releases s3-server
	SOAK_MINUTES='$(MINUTES)' SOAK_SEED='$(SEED)' SOAK_FAULTS='$(FAULTS)' $(PYTEST) -s tests/component/test_soak.py

robustness: $(VENV)/.dev test-tools lab-tools releases
	$(BIN)/python -m tests.support.robustness $(if $(SEED),--seed $(SEED)) $(if $(COUNT),--count $(COUNT)) \
		$(if $(HISTORY),--history '$(HISTORY)')

# Writes docs/performance.md. Faster: BENCH_RUNS=1, BENCH_MIB=256, or some of them, as with ONLY='restore and Kubernetes'.
# Only on request: ONLY=largest (8 GiB; it needs 55 GB of disk space), and ONLY=fleet, whose figures are in docs/sizes.md.
bench: ONLY ?= not fleet and not largest
bench: $(VENV)/.dev test-tools lab-tools releases s3-server
	BENCH_PAGE=docs/performance.md $(PYTEST) -s --durations=0 --durations-min=10 tests/bench -k '$(ONLY)'

# --strict: a package that could not be looked up is not one without vulnerabilities.
audit: build/audit/bin/pip-audit
	build/audit/bin/pip-audit --strict --no-deps --disable-pip --requirement constraints.txt

# The same where there may be no network: what could not be looked up is told.
audit-here: $(VENV)/.dev
	@$(MAKE) -s build/audit/bin/pip-audit || true
	@$(BIN)/python -m tests.support.ci.audit

build/audit/bin/pip-audit: | $(BIN)/python
	@$(BIN)/python -m venv build/audit
	@build/audit/bin/python -m pip install -q --disable-pip-version-check pip-audit

test-tools:
	@.ci/packages $(TEST_PACKAGES)

# Not root: the tests that need hosts are then reported as not run.
lab-tools:
	@.ci/packages $(LAB_PACKAGES)

# Tests whose release can't be had are reported as not run, too.
releases: $(VENV)/.dev
	@$(BIN)/python -m tests.lab.releases >/dev/null || true

# Likewise: a real S3 server, Ceph's, unpacked from Debian packages; nothing of it is installed.
s3-server: $(VENV)/.dev
	@.ci/packages $(S3_PACKAGES)
	@$(BIN)/python -m tests.support.s3.packages >/dev/null || true

# And Azure's emulator, from npm.
azurite: $(VENV)/.dev
	@$(BIN)/python -m tests.support.stores.azurite >/dev/null || true

# And a real Prometheus.
prometheus: $(VENV)/.dev
	@.ci/packages $(S3_PACKAGES)
	@$(BIN)/python -m tests.support.monitoring.programs >/dev/null || true

lab-up: $(VENV)/.dev lab-tools
	@$(BIN)/python -m tests.lab up $(N)

lab-down lab-status: $(VENV)/.dev
	@$(BIN)/python -m tests.lab $(@:lab-%=%)

clean:
	@if [ "$$(id -u)" = 0 ] && [ -x $(BIN)/python ]; then $(BIN)/python -m tests.lab down || true; fi
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
