# Everything a newcomer needs is a target here; each brings up its own .venv from requirements.lock first.
# Needs only make and Python 3.11 (another interpreter: make PYTHON=/path/to/python3.11 ...).

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:

# The first interpreter that is new enough. One that only looks so (a shim of a version that is not there) is passed over.
PYTHON ?= $(shell for p in python3.11 python3 python3.12 python3.13 python3.14 python; do \
  "$$p" -c 'import sys, venv; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1 && echo "$$p" && break; done)
VENV := .venv
PY := $(VENV)/bin/python
STAMP := $(VENV)/.cleancut-installed
PYTEST_ARGS ?=
WITH_UV ?=
# PROGRAM:PACKAGE where their names differ.
DEBIAN_PACKAGES := curl git nginx haproxy mosquitto redis-server strace faketime spin gcc chromium mariadbd:mariadb-server-core pg_createcluster:postgresql pgbouncer ip:iproute2 nft:nftables
# Debian keeps daemons (mosquitto) out of an ordinary user's PATH; the tests start them as their own children.
export PATH := $(PATH):/usr/local/sbin:/usr/sbin:/sbin
# The tests start hundreds of processes. Without bytecode each one would compile the project again.
unexport PYTHONDONTWRITEBYTECODE

# The stamp holds this folder's path: a tree that was copied with its .venv would otherwise run the original's code.
ifneq ($(shell cat $(STAMP) 2>/dev/null),$(CURDIR))
.PHONY: $(STAMP)
endif

.PHONY: help
help: ## this list
	@grep -hE '^[a-z-]+:.*## ' Makefile | sed -E 's/^([a-z-]+):.*## /\1\t/' | while IFS=$$'\t' read -r name text; do printf '  make %-12s %s\n' "$$name" "$$text"; done

.PHONY: venv
venv: $(STAMP) ## build or bring up to date the .venv that all targets use

$(STAMP): requirements.lock pyproject.toml
	@test -n "$(PYTHON)" || { echo "no Python 3.11 or later found; install it, or say make PYTHON=/path/to/python3.11" >&2; exit 1; }
	@# Somebody else's .venv is used as it is if its pip works and its scripts start from this folder; else it is made anew.
	@if ! { [ "$$(dirname "$$(head -n 1 $(VENV)/bin/pip | cut -c 3-)")" -ef $(VENV)/bin ] && $(PY) -m pip --version && \
	  $(PY) -c 'import sys; sys.exit(sys.version_info < (3, 11))'; } >/dev/null 2>&1; then \
	  echo "building $(VENV) with $(PYTHON)"; $(PYTHON) -m venv --clear $(VENV); fi
	@echo "installing requirements.lock into $(VENV)"
	@# uv is much faster, but does not read pip's settings. So it must be asked for (WITH_UV=1), and pip steps in if it fails.
	@{ test -n "$(WITH_UV)" && $(PY) -m pip install -qq --disable-pip-version-check 'uv>=0.9' && \
	  $(PY) -m uv pip install -q --require-hashes -r requirements.lock; } || \
	  $(PY) -m pip install -qq --disable-pip-version-check --no-compile --require-hashes -r requirements.lock
	@# pip would compile on one core. Some packages hold files that are not meant to compile.
	@$(PY) -m compileall -qq -j 0 $(VENV)/lib >/dev/null 2>&1 || true
	@$(PY) -m pip install -qq --disable-pip-version-check --no-deps --no-build-isolation --no-index -e .
	@# An editable install has no bytecode, and with PYTHONDONTWRITEBYTECODE it would never get any.
	@$(PY) -m compileall -q -j 0 cleancut coordinator participant protocol simulations
	@printf '%s\n' "$(CURDIR)" >$(STAMP)

.PHONY: demo
demo: $(STAMP) ## a whole cluster on this machine: agents and leaders are killed and come back, then the proof (DEMO_ARGS="--seconds 30")
	@$(VENV)/bin/cleancut demo $(DEMO_ARGS)

.PHONY: check
check: $(STAMP) ## format, lint, types, import contracts
	$(PY) -m ruff format --check .
	$(PY) -m ruff check .
	$(PY) -m mypy
	$(VENV)/bin/lint-imports

.PHONY: format
format: $(STAMP) ## put all files into the project's format and mend what the linter can mend
	$(PY) -m ruff format .
	$(PY) -m ruff check --fix .

# The folder decides the tier. These need no other program and no root; tests/README.md says what belongs in each.
QUICK := $(addprefix tests/,smoke unit paper conformance golden)

# More workers than cores, since tests of clusters wait more than they compute. tests/scheduling.py shares the files out.
.PHONY: test
test: $(STAMP) ## the quick tests: about 6.5 minutes with the first install, no root, no other program (PYTEST_ARGS="tests/unit -k frame" for some)
	$(PY) -m pytest -q -n 3 -o testpaths="$(QUICK)" $(PYTEST_ARGS)

.PHONY: test-all
test-all: $(STAMP) debian seaweedfs ## all tests, with clusters and real servers; as root it installs the servers
	$(PY) -m pytest -q -n 4 $(PYTEST_ARGS)

.PHONY: test-long
test-long: $(STAMP) debian seaweedfs ## what test-all has beyond test
	$(PY) -m pytest -q -n 4 $(addprefix --ignore=,$(QUICK)) $(PYTEST_ARGS)

# An environment of its own: each dependency at its lower bound, and of the extra `dev` only what these tests need.
LOWEST := $(VENV)/lowest
.PHONY: test-lowest
test-lowest: $(STAMP) ## the README's example and a cluster, with the lowest versions that pyproject.toml allows
	@$(PY) -m venv --clear --without-pip $(LOWEST)
	@$(PY) -m tests.lowest >$(LOWEST)/requirements.txt
	@echo "installing the lowest versions into $(LOWEST)"
	@$(PY) -m pip --python $(LOWEST)/bin/python install -qq --disable-pip-version-check --no-compile -r $(LOWEST)/requirements.txt
	@$(PY) -m pip --python $(LOWEST)/bin/python install -qq --disable-pip-version-check --no-deps --no-build-isolation --no-index -e .
	$(LOWEST)/bin/python -m pytest -q -p no:cacheprovider tests/smoke/test_cluster.py \
	  tests/unit/participant/agents/messaging/test_messages.py tests/unit/participant/state/encoding/test_models.py \
	  "tests/e2e/test_docs.py::test_the_commands_of_a_page_do_what_it_shows[README.md]"

# Its result depends on what the package index has today, so .ci/run leaves it out.
.PHONY: test-frameworks
test-frameworks: $(STAMP) ## the adapters with the oldest and the newest version of each framework (FRAMEWORKS_ARGS=--help)
	@$(PY) -m tests.frameworks.versions $(VENV)/frameworks $(if $(WITH_UV),--with-uv) $(FRAMEWORKS_ARGS)

# A seed that fails is printed with the command that runs it again; what it found is then kept in tests/simulation/regress.
SWEEP := $(VENV)/bin/cleancut simulate sweep --workload all

# The digest of the source tells which. So each change meets new seeds, and the same source meets the same ones again.
SOURCE_SEEDS ?= 60
MIXED_SEEDS ?= 40
.PHONY: source-seeds
source-seeds: $(STAMP) ## the seeds that CI runs for this source, about a minute
	@first=$$($(PY) -c 'from simulations.build import build_digest; print(int(build_digest()[:10], 16) * 1000)'); \
	echo "$(SOURCE_SEEDS) seeds of this source and $(MIXED_SEEDS) of the mixed world, from $$first on"; \
	$(SWEEP) --seeds $$first..$$(( first + $(SOURCE_SEEDS) - 1 )) --jobs 2; \
	$(VENV)/bin/cleancut simulate sweep --workload mixed --seeds $$first..$$(( first + $(MIXED_SEEDS) - 1 )) --jobs 2

# The time in seconds tells which, so that no two runs share any.
NEW_SEEDS_SECONDS ?= 60
.PHONY: new-seeds
new-seeds: $(STAMP) ## seeds that nobody has run before, for a minute (NEW_SEEDS_SECONDS=600 for more)
	@first=$$(( $$(date +%s) * 100000 )); echo "new seeds, from $$first on, for $(NEW_SEEDS_SECONDS) s"; \
	$(SWEEP) --seeds $$first..$$(( first + 99999 )) --seconds $(NEW_SEEDS_SECONDS) --jobs 2 --stop-at 1

.PHONY: sweep
sweep: $(STAMP) ## a long sweep: every kind of fault, every point, every rare state (SWEEP_ARGS="--seeds 0..99999 --jobs 8")
	@$(SWEEP) --probes $(or $(SWEEP_ARGS),--seeds 0..4999 --jobs 2)

STATEMENT_SEEDS ?= 300
.PHONY: statements
statements: $(STAMP) ## which share of the product's statements the seeds run, by folder (ten minutes; STATEMENT_SEEDS=50 for a look)
	@$(PY) -m tests.statements $(STATEMENT_SEEDS)

.PHONY: chaos
chaos: $(STAMP) ## real processes killed, frozen and doubled for two minutes; as root, then a fleet on one database for ten (CHAOS_ARGS=--routine, or --help)
	@$(PY) -m simulations.chaos $(CHAOS_ARGS)
ifeq ($(CHAOS_ARGS),)
	@if [ "$$(id -u)" = 0 ]; then $(MAKE) -s debian; $(PY) -m simulations.chaos --database; \
	else echo "The fleet on one database is left out. As root: make chaos CHAOS_ARGS=--database" >&2; fi
endif

# atheris has a folder of its own, since it is not built for every system that the lock file serves.
FUZZ ?= $(VENV)/fuzz
FUZZ_SECONDS ?= 60
.PHONY: fuzz
fuzz: $(STAMP) ## our parsers on inputs that coverage guides, for a minute (FUZZ_SECONDS=3600 FUZZ_ONLY=websocket)
	@test -d $(FUZZ)/lib/atheris || $(PY) -m pip install -qq --disable-pip-version-check --target $(FUZZ)/lib 'atheris>=2.3'
	PYTHONPATH=$(FUZZ)/lib $(PY) -m tests.property.fuzz $(FUZZ) $(FUZZ_SECONDS) $(FUZZ_ONLY)

.PHONY: soak
soak: $(STAMP) ## retention over a simulated month, then ten real minutes with ten epochs a second
	@$(PY) -m simulations.retention month
	@$(PY) -m simulations.retention soak

.PHONY: recipes
recipes: $(STAMP) ## examples/recipes, each framework in an environment of its own, killed in each call (RECIPES=crewai for one)
	@$(PY) -m tests.frameworks.recipes $(or $(RECIPES_FOLDER),$(VENV)/recipes) $(RECIPES)

.PHONY: docs
docs: $(STAMP) ## write docs/reference anew from the code
	@$(PY) -m docs.generate

.PHONY: debian
debian: # Programs that tests start as their children; installed where that is allowed.
	@missing=; for name in $(DEBIAN_PACKAGES); do command -v $${name%:*} >/dev/null || missing="$$missing $${name#*:}"; done; \
	if [ -z "$$missing" ]; then exit 0; fi; \
	if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	  echo "installing$$missing"; export DEBIAN_FRONTEND=noninteractive; \
	  apt-get update -qq && apt-get install -y -qq --no-install-recommends $${missing/ gcc/ gcc libc6-dev} >/dev/null; \
	else echo "not installed:$$missing. The tests that need them are skipped; as root: apt-get install$$missing" >&2; fi

.PHONY: test-stores
test-stores: $(STAMP) seaweedfs ## demo and chaos on a failing S3 server; as root, a kill and a power cut at each system call (minutes)
	$(PY) -m pytest -q tests/stores/slow_*.py $(PYTEST_ARGS)

.PHONY: seaweedfs
seaweedfs: $(STAMP) # The S3 server of the tests. Debian has none.
	@if command -v weed >/dev/null || [ -x $(VENV)/seaweedfs/bin/weed ]; then exit 0; fi; \
	if command -v micromamba >/dev/null; then \
	  echo "installing seaweedfs"; micromamba create -q -y -p "$(CURDIR)/$(VENV)/seaweedfs" -c conda-forge 'seaweedfs=4.18' >/dev/null; \
	else echo "not installed: SeaweedFS. The tests of S3 are skipped; install micromamba, or put weed on the PATH" >&2; fi

.PHONY: bench
bench: $(STAMP) ## the measurements, sized for a laptop: JSON and a table, ratios within one run
	@$(VENV)/bin/cleancut bench $(BENCH_ARGS)

.PHONY: bench-full
bench-full: $(STAMP) ## the measurements at full size (1 GB of state; minutes)
	@$(VENV)/bin/cleancut bench --full $(BENCH_ARGS)

.PHONY: lock
lock: $(STAMP) ## resolve pyproject.toml again into requirements.lock (LOCK_ARGS=--upgrade for newer versions)
	@$(PY) -m uv --version >/dev/null 2>&1 || $(PY) -m pip install -qq --disable-pip-version-check 'uv>=0.9'
	@# One version of each package for all Pythons and systems (fewest forks): what is tested is what is installed.
	@$(PY) -m uv pip compile --quiet --universal --python-version 3.11 --fork-strategy fewest --generate-hashes --no-annotate \
	  --no-emit-index-url --no-emit-find-links --custom-compile-command 'make lock' --extra dev $(LOCK_ARGS) -o requirements.lock pyproject.toml
	@echo "requirements.lock: $$(grep -c '==' requirements.lock) packages"

.PHONY: clean
clean: ## remove .venv and every cache
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis dist build
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
