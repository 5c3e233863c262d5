# Every target creates the environment that it needs, with the versions in constraints.txt.
SHELL := bash
.SHELLFLAGS := -euo pipefail -c
PYTHON ?= python3
JOBS ?= 2
TORCH ?= torch==2.13.0
TORCH_OLDEST ?= torch==2.10.0
BIN := .venv/bin
NEWEST_PYTEST := .venv-newest/bin/python -m pytest
# Most installed modules are never imported, so Python compiles them on first use instead.
INSTALL := -m pip install -qq --no-compile -c constraints.txt
REQUIREMENTS := pyproject.toml constraints.txt
COPY_SERVER := import shutil; from geartrain.pool import nats_program; \
  shutil.copy(nats_program.install_nats_server(), "$(BIN)")
# With its own folder for the package lists, apt needs no root. It checks their signatures as always.
APT := apt-get -qq -o Dir::State::Lists="$$PWD/lists" -o Dir::Cache="$$PWD" -o Acquire::Retries=0 -o Acquire::http::Timeout=10

# Tests start hundreds of processes, each of which would otherwise compile every module again.
unexport PYTHONDONTWRITEBYTECODE

# Lists the files that use a marker, which saves collecting all the others.
marked = $$(grep -rlE --include="test_*.py" "mark\.($(1))\b" tests)

ORDINARY := not (emu or gpu or newest_torch)
CI_OPTIONS := -q --durations 60 --durations-min 3

# Together, these two run the tests that the options $(1) select. pytest exits with 5 if it selects nothing.
define run_ordinary_tests
	$(BIN)/pytest -q $(1) -n $(JOBS) --dist $(2) -m "$(ORDINARY)" || [ $$? -eq 5 ]
endef

# Emulated networks are tested alone because those tests measure real time. Other frameworks have their own environment.
define run_special_tests
	$(BIN)/pytest -q $(1) -m "emu or gpu" $(call marked,emu|gpu) || [ $$? -eq 5 ]
	@$(MAKE) -s .venv-newest/.all
	$(NEWEST_PYTEST) -q $(1) -n $(JOBS) -m newest_torch $(call marked,newest_torch) || [ $$? -eq 5 ]
endef

# The name holds a checksum of the sources, so a soak resumes only while they are unchanged.
SOAK_FILE = build/soak/$(firstword $(shell git ls-files -z -co --exclude-standard | xargs -0 cksum 2>/dev/null | cksum))
SOAK_OPTIONS = --part '$(PART)' --passed-file $(SOAK_FILE)

.PHONY: help test test-quick test-part test-all test-emulated test-extended test-newest test-frameworks soak lint format \
  demo docs benchmarks papers leaderboard constraints clean
.DEFAULT_GOAL := help
.NOTPARALLEL:

help:
	@echo "make demo         train alone and on two nodes, and compare four methods, in about three minutes"
	@echo "make test         lint, then run the quick tests of every package"
	@echo "make test-part    run every test of PART=diloco or PART=checkpoint, also slow ones"
	@echo "make test-all     what CI runs: also longer tests, datasets, browser and the newest PyTorch"
	@echo "make soak         run or resume the slow tests (hours), or only those of PART=..."
	@echo "make lint         check formatting, style, import layers and types"
	@echo "make format       format the sources"
	@echo "make docs         build the documentation in build/site"
	@echo "make benchmarks   regenerate the published tables and figures (hours), or only NAMES=..."
	@echo "make papers       record the results of the papers (hours), or only NAMES=..."
	@echo "make leaderboard  run what the leaderboard lacks (many hours), or only NAMES=..."
	@echo "make constraints  pin the versions that are installed in .venv"
	@echo "make clean        remove environments, caches and builds"

.venv/.base: $(REQUIREMENTS)
	@echo "installing geartrain into .venv (the first time takes a few minutes)"
	@test -x $(BIN)/python || $(PYTHON) -m venv .venv
	@$(BIN)/python $(INSTALL) -e . '$(TORCH)'
	@$(BIN)/python -c "import torch._dynamo"
	@touch $@

# The installed program, or the official release, or else Debian's package. One unreachable source fails apt's update,
# although the others may have the package.
$(BIN)/nats-server: | .venv/.base
	@XDG_CACHE_HOME="$$PWD/.venv/cache" $(BIN)/python -c '$(COPY_SERVER)' 2>/dev/null || { \
	  folder=$$(mktemp -d); trap 'rm -rf "$$folder"' EXIT; mkdir -p "$$folder/lists/partial"; \
	  (cd "$$folder"; $(APT) update || true; $(APT) download nats-server && dpkg -x ./*.deb root) >"$$folder/log" 2>&1 \
	  && cp "$$folder"/root/usr/*bin/nats-server $@ \
	  || { tail -n 3 "$$folder/log"; echo "cannot download nats-server; install it with apt, brew or conda"; exit 1; }; }

.venv/.dev: .venv/.base
	@echo "installing the test tools, Transformers and Lightning"
	@$(BIN)/python $(INSTALL) 'pip>=25.1'  # for dependency groups
	@$(BIN)/python $(INSTALL) --group dev -e '.[graphs,lightning,linear,pandas,transformers]' '$(TORCH)'
	@$(MAKE) -s $(BIN)/nats-server || echo "the tests that need nats-server will be skipped"
	@touch $@

.venv/.all: .venv/.dev
	@echo "installing experiment trackers and other frameworks"
	@$(BIN)/python $(INSTALL) --group launchers -e '.[s3,trackers]' '$(TORCH)'
	@touch $@

.venv-oldest/.all: $(REQUIREMENTS)
	@echo "installing the oldest supported PyTorch into .venv-oldest (7 GB)"
	@test -x .venv-oldest/bin/python || $(PYTHON) -m venv .venv-oldest
	@.venv-oldest/bin/python $(INSTALL) 'pip>=25.1'
	@.venv-oldest/bin/python $(INSTALL) --group dev -e '.[graphs,lightning,linear,pandas,transformers]' '$(TORCH_OLDEST)'
	@touch $@

# The newest PyTorch, as `pip install` gives it to users: on Linux the CUDA build, which torchvision and timm need.
.venv-newest/.all: $(REQUIREMENTS) tests/requirements-newest.txt tests/requirements-frameworks.txt \
  tests/requirements-flower.txt
	@echo "installing the newest PyTorch and other frameworks into .venv-newest (7 GB)"
	@$(PYTHON) -m venv --clear .venv-newest
	@.venv-newest/bin/python $(INSTALL) -e . -r tests/requirements-newest.txt
	@.venv-newest/bin/python -m pip install -qq --no-compile --no-deps -r tests/requirements-frameworks.txt
	@# PEFT imports bitsandbytes if it can, so only the test that needs it adds this folder to the path.
	@.venv-newest/bin/python -m pip install -qq --no-compile --no-deps --target .venv-newest/optional bitsandbytes==0.50.2
	@.venv-newest/bin/python -m pip install -qq --no-compile --no-deps \
	  --target .venv-newest/programs/site-packages -r tests/requirements-flower.txt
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
	$(BIN)/pytest -q --tier quick -n $(JOBS) --dist loadfile

test-part: .venv/.all
	@test -n '$(PART)' || { echo "name a strategy or a folder: make test-part PART=diloco"; exit 2; }
	$(call run_ordinary_tests,--part '$(PART)',load)
	$(call run_special_tests,--part '$(PART)')

test-all: test test-emulated test-extended test-newest test-frameworks

test-emulated: .venv/.all
	$(BIN)/pytest $(CI_OPTIONS) --tier extended -m "emu or gpu" $(call marked,emu|gpu)

# The extra worker uses the cores while other tests wait; see tests/scheduling.py. Each test then takes longer.
test-extended: .venv/.all
	$(BIN)/pytest $(CI_OPTIONS) --tier extended -n $$(($(JOBS) + 1)) --overlap-waiting --timeout 240 -m "$(ORDINARY)"

# What calls or imitates PyTorch's private functions. CI repeats it on the newest release.
TORCH_INTERNALS = tests/{common/torch_compat,fake_cuda} \
  tests/simulator/{capture,models/tracing,simulated/test_op_cost_cache.py} \
  tests/checkpoint/test_{dcp,resharding}.py tests/attach/test_{attach,grad_scaler}.py \
  tests/strategies/model_parallel/execution/test_{composition,pipeline_stages}.py
# What builds on that. The soak repeats it on the newest and the oldest release.
TORCH_DEPENDENTS = tests/{common/torch_compat,fake_cuda} \
  tests/simulator/{capture,models/tracing,simulated/test_op_cost_cache.py} \
  tests/strategies/model_parallel/{execution,layer_sharding} \
  tests/core/{model/analysis,task} tests/{attach,checkpoint}
# The specialized strategies are left out: they need extras, of which `graphs` does not work on PyTorch 2.16.
ONE_RUN_PER_STRATEGY = tests/conformance/test_conformance.py::test_every_strategy_trains

test-newest: .venv-newest/.all
	$(NEWEST_PYTEST) $(CI_OPTIONS) --tier quick -n $(JOBS) --dist loadfile $(TORCH_INTERNALS) $(ONE_RUN_PER_STRATEGY)

test-frameworks: .venv-newest/.all
	$(NEWEST_PYTEST) $(CI_OPTIONS) --tier extended -n $(JOBS) -m newest_torch $(call marked,newest_torch)

soak: .venv/.all
	$(call run_ordinary_tests,--tier slow $(SOAK_OPTIONS),worksteal)
	$(call run_special_tests,--tier slow $(SOAK_OPTIONS))
	@$(MAKE) -s .venv-oldest/.all
	for environment in .venv-newest .venv-oldest; do \
	  $$environment/bin/python -m pytest -q --tier quick $(SOAK_OPTIONS) -n $(JOBS) --dist loadfile \
	    $(TORCH_DEPENDENTS) $(ONE_RUN_PER_STRATEGY) || [ $$? -eq 5 ]; \
	done

docs: .venv/.dev
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict

benchmarks: .venv/.dev
	$(BIN)/python -m benchmarks $(or $(NAMES),all)

papers: .venv/.dev
	$(BIN)/python -m tests.paper_records $(NAMES)

leaderboard: .venv/.dev
	$(BIN)/python -m tests.leaderboard_records $(NAMES)

demo: .venv/.base $(BIN)/nats-server
	@$(BIN)/python -m benchmarks.demo

# PyTorch and the packages that it pins are left out, so that TORCH can select any supported release.
constraints: .venv/.all .venv-newest/.all
	{ echo '# Versions that the tests run with. To upgrade, empty this file and run `make clean constraints`.'; \
	  { $(BIN)/pip list --format freeze; .venv-newest/bin/pip list --format freeze | grep ^timm=; } \
	  | grep -viE '^((geartrain|pip|setuptools|torch|triton)==|nvidia|cuda)' | sort -f; } > constraints.txt

clean:
	rm -rf .venv .venv-newest .venv-oldest build dist .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
