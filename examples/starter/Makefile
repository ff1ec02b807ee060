# PYTHON is an interpreter that has Cleancut. `cleancut new` notes its own in local.mk.
-include local.mk
PYTHON ?= python3

.PHONY: test

# If pytest is missing, it is installed into this folder.
test: export PYTHONPATH := $(CURDIR)/.test-tools
test:
	@$(PYTHON) -c 'import pytest_asyncio' 2>/dev/null || $(PYTHON) -m pip install -q --target .test-tools pytest pytest-asyncio
	@$(PYTHON) -m pytest -q
