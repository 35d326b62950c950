# `make demo`, `make serve`, `make test`: each sets up what it needs in .venv and runs. `make help` lists the others.
# cluster/install.sh chooses the Python of a new .venv, unless PYTHON names one.
VENV := .venv
BIN := $(VENV)/bin
RUNTIME_READY := $(VENV)/.runtime-ready
READY := $(VENV)/.ready
RUN ?= runs/demo
LOGS := build/logs
RECIPE ?= wan-480p
VERIFIED = $$($(BIN)/python -c 'from magicid.world import SAME_PERSON; print(SAME_PERSON)')
SHARED := -n 2 --dist loadgroup --no-loadscope-reorder  # two workers, see tests/scheduling.py
QUICK := not slow and not distributed and not studies and not soak and not kubernetes and not slurm
ALSO :=
SEED ?= 1
RUN_PYTEST := OMP_NUM_THREADS=1 $(BIN)/python -m pytest $(SHARED)
# A job's malloc settings (see ray_jobs/runtime/node_settings.py) also avoid page faults in the tests of models.
KEEP_FREED_MEMORY := MALLOC_TRIM_THRESHOLD_=268435456 MALLOC_MMAP_THRESHOLD_=33554432
# A release relies on the long targets, so they follow CI's rules (see tests/strict_skips.py and tests/timing.py).
RUN_LONG_TESTS := STRICT_SKIPS=1 $(RUN_PYTEST) --retry-timing
# $(call marked,MARKER) selects a marker's tests and names their files, because collecting all files is slow.
marked = -m $(1) $$(grep -rl --include='test_*.py' 'pytest.mark.$(1)' tests | sort)
export OMP_WAIT_POLICY := PASSIVE
export TOKENIZERS_PARALLELISM := false
export RAY_USAGE_STATS_ENABLED := 0
export HF_HUB_OFFLINE := 1
# Jobs and tests start many Python processes, each of which would otherwise compile its imports again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: setup demo serve test test-newest test-simulated-gpu test-gpu-memory test-jobs test-slow test-distributed test-studies test-kubernetes test-slurm test-image test-all test-gpu soak mutants lint lint-style lint-types docs pictures interface site bench lab lab-full world clean help

help:  ## List the targets.
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*##/\t/' | expand -t 20

setup: $(READY)  ## Create .venv with the locked packages, including those for development.

$(RUNTIME_READY): .python-version pyproject.toml cluster/requirements.lock
	@bash cluster/install.sh runtime "$(VENV)" "$(LOGS)" && touch $@

$(READY): $(RUNTIME_READY) cluster/requirements-dev.lock
	@bash cluster/install.sh dev "$(VENV)" "$(LOGS)" && touch $@

demo: $(RUNTIME_READY)  ## Train adapters for two example people on the CPU.
	@test ! -e "$(RUN)/recipe.toml" || grep -qx 'name = "demo"' "$(RUN)/recipe.toml" || \
	  { echo "$(RUN) holds a run of another recipe, which make serve can still serve. To train this demo, run: make demo RUN=$(RUN)-2"; exit 1; }
	@echo "Training adapters for two example people (several minutes). Ray's messages: $(LOGS)/demo.log"
	@mkdir -p $(LOGS)
	@$(BIN)/python -m ray_jobs.customize --recipe demo --identities examples/demo.jsonl --out "$(RUN)" 2>$(LOGS)/demo.log || \
	  { code=$$?; tail -n 30 $(LOGS)/demo.log; echo "The demo did not finish. Details: $(LOGS)/demo.log"; exit $$code; }
	@echo "Next, open $(RUN)/report.html, and generate videos with: make serve$(if $(filter-out runs/demo,$(RUN)), RUN=$(RUN))"

serve: $(RUNTIME_READY)  ## Serve the demo's adapters at http://127.0.0.1:8000.
	@$(BIN)/python -m serve.local adapters="$(RUN)"

test: $(READY)  ## Run the quick tests. PYTEST="-k name" selects some, and ALSO="slow distributed" adds those.
	@$(KEEP_FREED_MEMORY) $(RUN_PYTEST) -m "$(QUICK) $(ALSO:%=or %)" $(PYTEST)

test-newest:  ## Run the quick tests with the newest packages, which pip installs into build/newest.
	@bash cluster/install.sh newest build/newest "$(LOGS)"
	@OMP_NUM_THREADS=1 build/newest/bin/python -m pytest $(SHARED) -m "$(QUICK)" $(PYTEST)

.PHONY: simulated-gpu
simulated-gpu: $(READY)  # Compile the simulated GPU's library before the tests, which otherwise do it themselves.
	@$(BIN)/python -c 'from tests.simulated_gpu.build import load_library; load_library()'

test-simulated-gpu: $(READY)  ## Test GPU behaviour on a simulated device. Needs a C++ compiler.
	@OMP_NUM_THREADS=1 $(BIN)/python -m tests.simulated_gpu -k "not test_memory_estimates" $(SHARED) $(PYTEST)

test-gpu-memory: $(READY)  ## Compare the memory estimates with full-size models on the simulated device.
	@$(RUN_LONG_TESTS) tests/simulated_gpu/test_memory_estimates.py $(PYTEST)

test-jobs: $(READY)  ## Run the slow tests: a whole job, an enrolment and the web page.
	@$(RUN_PYTEST) -m slow $(PYTEST)

test-slow: test-jobs test-distributed

test-distributed: $(READY)  ## Test training, serving and recovery on several Ray nodes or ranks.
	@$(RUN_LONG_TESTS) $(call marked,distributed) $(PYTEST)

test-studies: $(READY)  ## Measure the shipped networks and repeat the small studies.
	@$(RUN_LONG_TESTS) $(call marked,studies) $(PYTEST)

test-kubernetes: $(READY)  ## Install the Helm chart on a real control plane, and under the binary KUBERAY_OPERATOR. Needs root.
	@$(RUN_LONG_TESTS) -n 0 -rfEs $(call marked,kubernetes) $(PYTEST)

test-slurm: $(READY)  ## Run jobs on a real Slurm with two nodes. Needs root.
	@$(RUN_LONG_TESTS) -n 0 $(call marked,slurm) $(PYTEST)

test-image: $(READY)  ## Build cluster/Dockerfile on a stand-in base, and make a video in it. Needs root.
	@OMP_NUM_THREADS=1 $(BIN)/python -m tests.cluster.image

test-all: lint site test test-simulated-gpu test-jobs test-distributed test-studies test-gpu-memory test-kubernetes test-slurm test-image  ## Run CI's checks and the long tests, before a release.

test-gpu: $(READY)  ## Test the models, the job and the endpoint on this machine's GPU, and measure its speed on RECIPE=wan-480p.
	@$(BIN)/python -m tests.gpu; tests=$$?; $(BIN)/magicid rehearse --recipe $(RECIPE) && exit $$tests

soak: $(READY)  ## Run the fault-injection and load tests, which take hours.
	@$(BIN)/python -m pytest -m soak --timeout 3600 $(PYTEST)

mutants: $(READY)  ## Try the tests on a random sample of mutants of the last commit. SEED=2 draws another, and SINCE=COMMIT draws from the changes.
	@$(BIN)/python -m tests.mutation --seed $(SEED) $(SINCE:%=--since %) $(OPTIONS)

lint: lint-style lint-types  ## Run the formatter, the linter and the type checker.

lint-style: $(READY)
	@$(BIN)/ruff format --check . && $(BIN)/ruff check .
	@$(BIN)/python -m tests.interface.private_names

lint-types: $(READY)
	@$(BIN)/mypy --num-workers 2

docs: $(READY)  ## Regenerate docs/reference/, the GPU tables, and the files that come from the Helm chart.
	@$(BIN)/python -m cluster.helm.generate
	@$(BIN)/python -m docs.generators.generate

pictures: $(READY)  ## Renew the manual's screenshots from the run of `make demo`. Needs Chromium.
	@$(BIN)/python -m tests.serve.page.pictures "$(RUN)"
	@$(BIN)/python -m tests.evaluation.report.pictures "$(RUN)"

interface: $(READY)  ## Add new public names to tests/interface/snapshot.txt. Fails if one is gone.
	@$(BIN)/python -m tests.interface.snapshot

site: $(READY)  ## Build the manual as a searchable site in build/site. Any warning fails the build.
	@rm -rf build/site && $(BIN)/sphinx-build --quiet --fail-on-warning --fresh-env --conf-dir docs --doctree-dir build/doctrees . build/site
	@echo "Open build/site/index.html"

bench: $(READY)  ## Run the benchmarks.
	@for file in benchmarks/bench_*.py; do echo "== $$file"; PYTHONPATH=. $(BIN)/python $$file || exit 1; done

# $(call study,PLAN,OPTIONS) runs a plan of the laboratory, and writes its tables and figures.
study = $(BIN)/python -m magicid.laboratory runs/lab --plan $(1) $(2) && \
  $(BIN)/magicid results runs/lab/$(1) --threshold $(VERIFIED) --out runs/lab/$(1)/results

lab: $(READY)  ## Run the small study on two people, and write its tables and figures.
	@$(call study,small)

lab-full: $(READY)  ## Repeat the studies behind the manual's tables of results (hours).
	@$(call study,dev-parts,--recipe demo)
	@$(call study,sft-lengths,--recipe demo --methods hpo_after_50 hpo_after_150)
	@$(call study,recipe)
	@$(call study,dev-adapters,--recipe demo)
	@$(BIN)/python -m magicid.laboratory.together runs/together --recipe demo --group dev --clips 6 \
	  --adapters 'runs/lab/dev-adapters/hpo-0200-seed0-{person}.safetensors'
	@$(call study,full)
	@$(call study,pairs)
	@$(call study,dev)

world: $(READY)  ## Train the face world's models from scratch (hours on a CPU).
	@$(BIN)/python -m magicid.world.build

clean:  ## Remove .venv, runs/ and the logs.
	rm -rf $(VENV) runs $(LOGS)
