# `make demo`, `make serve`, `make test`: each sets up what it needs in .venv and runs. `make help` lists the others.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
BUSY := $(VENV)/.installing
LOCKS := cluster/requirements.lock cluster/requirements-dev.lock
UV := uv==0.13.15
INSTALL = $(BIN)/uv pip install --python $(BIN)/python --no-deps
RUN ?= runs/demo
RECIPE ?= wan-480p
VERIFIED = $$($(BIN)/python -c 'from magicid.world import SAME_PERSON; print(SAME_PERSON)')
SHARED := -n 2 --dist loadgroup --no-loadscope-reorder  # two workers, see tests/conftest.py
export OMP_WAIT_POLICY := PASSIVE
export TOKENIZERS_PARALLELISM := false
export RAY_USAGE_STATS_ENABLED := 0
export HF_HUB_OFFLINE := 1

.PHONY: setup demo serve test test-simulated-gpu test-jobs test-slow test-studies test-all test-gpu soak lint bench lab lab-full world clean help

help:  ## what there is
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*##/\t/' | expand -t 20

setup: $(READY)  ## the virtual environment, with the locked packages; again after a change of the lock

# Bytecode is compiled here: Ray gives its first process half a minute, which compiling while importing can take.
$(READY): pyproject.toml $(LOCKS)
	@$(PYTHON) -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 13))' || \
	  { echo "magicid needs Python 3.11 or 3.12; run e.g.: make PYTHON=python3.11 $(MAKECMDGOALS)"; exit 1; }
	@# An installation that broke off has packages without their bytecode: it begins anew.
	@{ test ! -e $(BUSY) && $(BIN)/python -m pip --version >/dev/null 2>&1; } || { rm -rf $(VENV); $(PYTHON) -m venv $(VENV); } || \
	  { rm -rf $(VENV); echo "this Python has no venv; on Debian and Ubuntu: apt install python3-venv"; exit 1; }
	@echo "Installing the locked packages into $(VENV) (once; a few minutes) ..."
	@touch $(BUSY)
	$(BIN)/python -m pip install --disable-pip-version-check $(UV)
	$(INSTALL) --compile-bytecode --require-hashes --build-constraints $(firstword $(LOCKS)) $(LOCKS:%=--requirement %)
	$(INSTALL) --no-build-isolation --editable .
	@rm $(BUSY) && touch $@

demo: $(READY)  ## two people become two video adapters (six minutes on two cores)
	@echo "Two people become two video adapters ..."
	@$(BIN)/python -m ray_jobs.customize --recipe face-world --identities examples/demo.jsonl --out $(RUN)

serve: $(READY)  ## the demo's adapters behind http://127.0.0.1:8000
	@$(BIN)/python -m serve.local adapters=$(RUN)

test: $(READY)  ## the tests that start no Ray and train nothing; PYTEST="-k name" for some
	@OMP_NUM_THREADS=1 $(BIN)/python -m pytest $(SHARED) $(PYTEST)

test-simulated-gpu: $(READY)  ## GPU behaviour and memory on a simulated device; needs a C++ compiler
	@OMP_NUM_THREADS=1 $(BIN)/python -m tests.simulated_gpu $(SHARED) $(PYTEST)

test-jobs: $(READY)  ## whole jobs, some of which lose processes and machines, and all else that is slow
	@OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m slow $(SHARED) $(PYTEST)

test-slow: test-jobs

test-studies: $(READY)  ## the shipped networks' figures and small studies; `make test` says when it is their turn
	@OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m studies $(SHARED) $(PYTEST)
	@$(if $(PYTEST),,$(BIN)/python -m tests.studies)

test-all: lint test-studies test test-simulated-gpu test-jobs  ## all of that, before a release

test-gpu: $(READY)  ## whether this machine's GPU is fit, and how fast it runs RECIPE=wan-480p
	@$(BIN)/python -m tests.gpu && $(BIN)/magicid rehearse --recipe $(RECIPE)

soak: $(READY)  ## trials that take hours: chaos, load
	@$(BIN)/python -m pytest -m soak --timeout 3600

lint: $(READY)  ## formatter, linter and type checker
	@$(BIN)/ruff format --check . && $(BIN)/ruff check . && $(BIN)/mypy

bench: $(READY)  ## ratios, measured here
	@for file in benchmarks/bench_*.py; do echo "== $$file"; $(BIN)/python $$file || exit 1; done

lab: $(READY)  ## the small study: tables and figures of two people (under 20 minutes on two cores)
	@$(BIN)/python -m magicid.laboratory runs/lab --plan small
	@$(BIN)/magicid results runs/lab/small --threshold $(VERIFIED) --out runs/lab/small/results

lab-full: $(READY)  ## the whole study: settings on four people, results on eight others (hours)
	@for plan in dev dev-captions dev-cheaper dev-likeness cheaper likeness pairs full; do $(BIN)/python -m magicid.laboratory runs/lab --plan $$plan && \
	  $(BIN)/magicid results runs/lab/$$plan --threshold $(VERIFIED) --out runs/lab/$$plan/results || exit 1; done

world: $(READY)  ## train the face world's models again, from nothing (hours on a CPU)
	@$(BIN)/python -m magicid.world.build

clean:  ## remove the environment and the runs
	rm -rf $(VENV) runs
