# Every target creates the environment that it needs, with the versions in constraints.txt.
SHELL := bash
.SHELLFLAGS := -euo pipefail -c
PYTHON ?= python3
JOBS ?= 2
TORCH ?= torch==2.13.0
# torchvision and timm need PyTorch's default wheel, which on Linux is the CUDA build. It gets a second environment.
TORCH_CUDA ?= torch==2.14.1 torchvision==0.29.1
TORCH_OLDEST ?= torch==2.10.0
BIN := .venv/bin
# Most installed modules are never imported, so Python compiles them on first use instead.
INSTALL := -m pip install -qq --no-compile -c constraints.txt
REQUIREMENTS := pyproject.toml constraints.txt

# Tests start hundreds of processes, each of which would otherwise compile every module again.
unexport PYTHONDONTWRITEBYTECODE

# Lists the files that use a marker, which saves collecting all the others.
marked = $$(grep -rlE --include="test_*.py" "mark\.($(1))\b" tests)

# Emulated networks are tested alone because those tests measure real time. pytest exits with 5 if it selects nothing.
define run_tier
	$(BIN)/pytest -q --tier $(1) -n $(JOBS) --dist loadfile -m "not (emu or gpu)"
	$(BIN)/pytest -q --tier $(1) -m "emu or gpu" $(call marked,emu|gpu) || [ $$? -eq 5 ]
endef

.PHONY: help test test-quick test-all test-extended test-cuda-build test-frameworks test-oldest soak lint format demo docs benchmarks papers constraints clean
.DEFAULT_GOAL := help
.NOTPARALLEL:

help:
	@echo "make demo         train, compare and plan in about a minute; write a report"
	@echo "make test         lint, then test every package and integration"
	@echo "make test-all     also more cases, browser, trackers and other frameworks"
	@echo "make soak         long fuzzing, fault-injection and convergence runs; the oldest PyTorch"
	@echo "make lint         check formatting, style, import layers and types"
	@echo "make format       format the sources"
	@echo "make docs         build the documentation in build/site"
	@echo "make benchmarks   regenerate the published tables and figures (hours), or only NAMES=..."
	@echo "make papers       record the results of the papers (hours), or only NAMES=..."
	@echo "make constraints  pin the versions that are installed in .venv"
	@echo "make clean        remove environments, caches and builds"

.venv/.base: $(REQUIREMENTS)
	@echo "installing geartrain into .venv (the first time takes a few minutes)"
	@test -x $(BIN)/python || $(PYTHON) -m venv .venv
	@$(BIN)/python $(INSTALL) -e . '$(TORCH)'
	@$(BIN)/python -c "import torch._dynamo"
	@touch $@

.venv/.dev: .venv/.base
	@echo "installing the test tools, Transformers and Lightning"
	@$(BIN)/python $(INSTALL) 'pip>=25.1'  # for dependency groups
	@$(BIN)/python $(INSTALL) --group dev -e '.[graphs,lightning,linear,pandas,transformers]' '$(TORCH)'
	@touch $@

.venv/.all: .venv/.dev
	@echo "installing experiment trackers and other frameworks"
	@$(BIN)/python $(INSTALL) --group libraries --group launchers -e '.[s3,trackers]' '$(TORCH)'
	@touch $@

.venv-cuda/.all: $(REQUIREMENTS)
	@echo "installing the CUDA build of PyTorch into .venv-cuda (6 GB)"
	@test -x .venv-cuda/bin/python || $(PYTHON) -m venv .venv-cuda
	@.venv-cuda/bin/python $(INSTALL) -e . $(TORCH_CUDA) timm transformers hypothesis pytest pytest-timeout pytest-xdist
	@touch $@

.venv-oldest/.all: $(REQUIREMENTS)
	@echo "installing the oldest supported PyTorch into .venv-oldest (7 GB)"
	@test -x .venv-oldest/bin/python || $(PYTHON) -m venv .venv-oldest
	@.venv-oldest/bin/python $(INSTALL) 'pip>=25.1'
	@.venv-oldest/bin/python $(INSTALL) --group dev -e '.[graphs,lightning,linear,pandas,transformers]' '$(TORCH_OLDEST)'
	@touch $@

# torchtitan needs a newer PyTorch, and Transformers and Accelerate import DeepSpeed if it is installed.
# Megatron's argument parser is only in wheels for Python 3.12, but is plain Python.
site_packages = $$($(1)/bin/python -c "import site; print(site.getsitepackages()[0])")
.venv-frameworks/.all: $(REQUIREMENTS) tests/requirements-frameworks-base.txt tests/requirements-frameworks.txt \
  tests/requirements-programs.txt
	@echo "installing DeepSpeed, torchtitan, Megatron, TRL and litgpt into .venv-frameworks (6 GB)"
	@$(PYTHON) -m venv --clear .venv-frameworks
	@.venv-frameworks/bin/python $(INSTALL) -e . -r tests/requirements-frameworks-base.txt
	@.venv-frameworks/bin/python -m pip install -qq --no-compile --no-deps -r tests/requirements-frameworks.txt
	@.venv-frameworks/bin/python -m pip install -qq --no-compile --no-deps --python-version 3.12 --ignore-requires-python \
	  --target "$(call site_packages,.venv-frameworks)" megatron-core==0.21.0
	@# PEFT imports bitsandbytes if it can, so only the test that needs it adds this folder to the path.
	@.venv-frameworks/bin/python -m pip install -qq --no-compile --no-deps --target .venv-frameworks/optional bitsandbytes==0.50.2
	@.venv-frameworks/bin/python -m pip install -qq --no-compile --no-deps \
	  --target .venv-frameworks/programs/site-packages -r tests/requirements-programs.txt
	@touch $@

lint: .venv/.dev
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports
	$(BIN)/mypy

format: .venv/.dev
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

test: lint test-quick

test-quick: .venv/.dev
	$(call run_tier,quick)

test-all: test test-extended test-cuda-build test-frameworks

test-extended: .venv/.all
	$(call run_tier,extended)

test-cuda-build: .venv-cuda/.all
	.venv-cuda/bin/pytest -q -n $(JOBS) -m cuda_build $(call marked,cuda_build)
	.venv-cuda/bin/pytest -q --tier quick -n $(JOBS) --dist loadfile \
	  tests/user_scripts/fake_cuda tests/user_scripts/ranks/test_gpu_scripts.py

test-frameworks: .venv-frameworks/.all
	.venv-frameworks/bin/python -m pytest -q -n $(JOBS) -m "frameworks and not slow" $(call marked,frameworks)
	.venv-frameworks/bin/python -m pytest -q tests/common/torch_compat/test_private_api.py

# The packages that use private parts of PyTorch.
test-oldest: .venv-oldest/.all
	.venv-oldest/bin/pytest -q --tier quick -n $(JOBS) --dist loadfile -m "not (emu or gpu)" \
	  tests/{common/torch_compat,distributed/parallel,engines/simulated,integrations,training,user_scripts}

soak: .venv/.all .venv-frameworks/.all test-oldest
	$(BIN)/pytest -q -n $(JOBS) --dist worksteal -m "slow and not (frameworks or emu)"
	$(BIN)/pytest -q -m "slow and emu" $(call marked,emu)
	.venv-frameworks/bin/python -m pytest -q -n $(JOBS) -m "slow and frameworks" $(call marked,frameworks)

docs: .venv/.dev
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict

benchmarks: .venv/.dev
	$(BIN)/python -m benchmarks $(or $(NAMES),all)

papers: .venv/.dev
	$(BIN)/python -m tests.paper_records $(NAMES)

demo: .venv/.base
	@$(BIN)/python examples/demo.py

# PyTorch and the packages that it pins are left out, so that TORCH can select any supported release.
constraints: .venv/.all .venv-cuda/.all
	{ echo '# Versions that the tests run with. To upgrade, empty this file and run `make clean constraints`.'; \
	  { $(BIN)/pip list --format freeze; .venv-cuda/bin/pip list --format freeze | grep ^timm=; } \
	  | grep -viE '^((geartrain|pip|setuptools|torch|triton)==|nvidia|cuda)' | sort -f; } > constraints.txt

clean:
	rm -rf .venv .venv-cuda .venv-frameworks .venv-oldest build dist .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
