# The entry point for building and testing. `make` alone lists the targets.
SHELL := /bin/bash
.DEFAULT_GOAL := help
CARGO ?= cargo
PROFILE ?= dev
SHIPPED_PROFILE = $(if $(filter file,$(origin PROFILE)),dist,$(PROFILE))
SCRIPT ?= tests/vm/scripts/smoke.sh
export CARGO
TARGET = $(or $(CARGO_TARGET_DIR),target)
# Builds a program with the features of the workspace, as the tests are built, and runs it.
RUN = run() { $(CARGO) build -q --workspace --bin $$1 && $(TARGET)/debug/"$$@"; }; run
# Lists the targets whose description follows this marker. The everyday targets have two number signs.
LIST = sed -n 's/^\([a-z0-9-]*\):.* $(1) /\1\t/p' $(MAKEFILE_LIST) | while IFS=$$'\t' read -r t d; do printf '  make %-17s %s\n' "$$t" "$$d"; done

.PHONY: help
help:
	@$(call LIST,##)
	@echo '`make help-all` also lists the targets for the full check, single tests, benchmarks and generated files.'

.PHONY: help-all
help-all:
	@$(call LIST,##*)

.PHONY: deps
deps: # Install the Debian packages that are missing (root or sudo)
	@tests/ci/deps.sh

.PHONY: build
build: ## Build the programs (PROFILE=release for optimized ones, PROFILE=dist for those that are shipped)
	@tests/ci/deps.sh --for build
	$(if $(filter dev,$(PROFILE)),$(CARGO) build --workspace --bins,deploy/build.sh $(PROFILE))

.PHONY: packages
packages: ## Build Debian packages into target/packages (PROFILE=dev for quick ones)
	@PROFILE=$(SHIPPED_PROFILE) deploy/packages.sh

.PHONY: image
image: # Build the container image into target/ublkstor-image.tar (BASE= replaces its base image)
	@PROFILE=$(SHIPPED_PROFILE) deploy/image.sh

.PHONY: dist
dist: ## Build Debian packages, RPMs, the image and the chart into target/artifacts (PROGRAMS= names a finished build)
	@PROFILE=$(SHIPPED_PROFILE) deploy/dist.sh

.PHONY: check
check: ## After an edit: format, layers, and the unit tests of the changed crates (TEST= filters them, BASE= names a commit)
	@tests/ci/deps.sh --for build
	@tests/ci/check.sh $(BASE)

.PHONY: test
test: ## Test the core crates, and whole clusters in the simulator
	@tests/ci/deps.sh --for test
	@tests/ci/test.sh core

.PHONY: verify
verify: deps # Run `make test`, the tests of the other crates and of the programs, and the linters (AFTER_TEST=1 omits the first)
	@tests/ci/test.sh $(if $(filter 1,$(AFTER_TEST)),,core) system lint

.PHONY: test-deep
test-deep: deps ## Run the long tests that have not passed on this tree (MINUTES= to limit, PART="NAME..." for some)
	$(if $(filter command,$(origin GROUP)),$(error GROUP no longer exists; use MINUTES= or PART=))
	@tests/ci/test-deep.sh $(if $(MINUTES),--minutes $(MINUTES)) $(PART)

.PHONY: test-kubernetes
test-kubernetes: # Test the Helm chart on real kubelets, in namespaces (root; SCENARIO="NAME..." for some)
	@tests/ci/deps.sh --for kubernetes
	@tests/kubernetes/run.sh $(SCENARIO)

.PHONY: test-kernels
test-kernels: deps # Attach, use and detach a volume in a VM on Linux 6.1, 6.12 and the newest
	@tests/ci/test-deep.sh --ci vm-every_kernel

.PHONY: test-postgres
test-postgres: deps # Run PostgreSQL on a volume while daemons are killed (root; ON=native or ON=vm for one)
	@$(if $(ON),tests/postgres/run.sh $(ON),tests/postgres/run.sh native && tests/postgres/run.sh vm)

.PHONY: soak
soak: deps # Run PostgreSQL and fio under faults for an hour, and check for leaks (root; SOAK_SECONDS=)
	@PROFILE=$(PROFILE) tests/soak/run.sh

.PHONY: test-libvirt
test-libvirt: # Migrate an emulated guest between two libvirt daemons (root; SCENARIO="NAME..." for some)
	@tests/ci/deps.sh --for libvirt
	@PROFILE=$(PROFILE) tests/libvirt/run.sh $(SCENARIO)

.PHONY: test-proxmox
test-proxmox: deps # Test the storage plugin with Proxmox's own library, from the folder PVE_MODULES=
	@PROFILE=$(PROFILE) tests/proxmox/run.sh

.PHONY: lint
lint: ## Check the sources: rustfmt, clippy, shellcheck, ruff, mypy, perlcritic, manifests, documentation
	@tests/ci/deps.sh --for lint
	@tests/ci/test.sh lint

.PHONY: fix
fix: ## Format, and apply clippy's fixes
	$(CARGO) fmt --all
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged

.PHONY: reference
reference: # Regenerate the command and configuration reference in docs/reference
	@tests/ci/deps.sh --for build
	UBS_REFERENCE=write $(CARGO) test -q --workspace --bins the_reference_

.PHONY: manual
manual: # Build the manual as a searchable site into target/manual/site, and check its links
	@deploy/manual_site.py

.PHONY: manifests
manifests: # Regenerate the manifests in deploy/kubernetes from the Helm chart
	@deploy/helm/generate.sh

.PHONY: vm
vm: deps # Boot a real kernel and run SCRIPT= in it
	@$(RUN) vmtest run --script $(SCRIPT)

.PHONY: vm-long
vm-long: deps # Run the scripts of tests/vm/long in sequence, at full length (hours)
	@tests/ci/test-deep.sh $$(tests/ci/test-deep.sh --list | grep ^long-)

SEEDS ?= 2000
FIRST ?= 1
.PHONY: sim
sim: # Simulate SEEDS= clusters under faults, from seed FIRST=
	@tests/ci/deps.sh --for test
	$(CARGO) build --profile sim -p ubs-sim
	@$(TARGET)/sim/ubs-sim run --seeds $(SEEDS) --first $(FIRST) \
	    --file tests/ubs-sim/seeds.txt --file tests/ubs-sim/deep-seeds.txt

.PHONY: sim-canary
sim-canary: deps # Disable one mechanism at a time; the simulator must detect each (NAME= for one)
	@$(RUN) ubs-sim canary $(or $(NAME),--all) --known tests/ubs-sim/canaries.txt

.PHONY: bench-store
bench-store: deps # Measure snapshots, generations and opening of one store into target/bench/store.json
	deploy/build.sh release
	$(TARGET)/release/ubs-bench store $(if $(QUICK),--quick)

.PHONY: bench-bucket
bench-bucket: deps # Measure backups and S3 replicas against MinIO into target/bench/bucket.json (ONLY=GROUP)
	deploy/build.sh release
	UBS_S3_RUN='$(TARGET)/release/ubs-bench bucket $(if $(QUICK),--quick) $(if $(ONLY),--only $(ONLY))' tests/conform/s3.sh minio

.PHONY: bench-metad
bench-metad: deps # Measure metad with thousands of simulated daemons, and data moves, into target/bench/metad.json
	deploy/build.sh release
	$(TARGET)/release/ubs-bench scale $(if $(QUICK),--quick)

.PHONY: bench-cost
bench-cost: # Count the instructions of requests in an emulated guest, and compare with the recorded counts (RECORD=1 replaces those)
	@tests/cost/run.sh $(if $(RECORD),--record)

.PHONY: bench-nbd
bench-nbd: deps # Measure the NBD front end
	deploy/build.sh release
	$(TARGET)/release/ubs-bench suite --only T28 --pairs 9 --output target/bench/nbd.json

STATES ?= 1000000
.PHONY: crash
crash: deps # Test the store's recovery from STATES= simulated power cuts, from history FIRST=
	UBS_CRASH_STATES=$(STATES) UBS_CRASH_FIRST=$(FIRST) $(CARGO) test -q -p store --lib \
	    every_crash_state -- --nocapture

.PHONY: demo-vm
demo-vm: deps # Run the demo on a block device, in a VM on each of three kernels (UBS_VM_SUITE= for one)
	@PROFILE=$(PROFILE) tests/demo/run.sh vm

.PHONY: demo
demo: ## Start a cluster, import a file system, kill servers under load, and verify the data
	@tests/ci/deps.sh --for demo
	@PROFILE=$(if $(filter file,$(origin PROFILE)),quick,$(PROFILE)) tests/demo/run.sh

.PHONY: upgrade
upgrade: deps # Upgrade clusters of 0.1 to 0.4 under load, and roll back (FROM= for one release)
	@tests/upgrade/run.sh $(FROM)

.PHONY: drills
drills: deps # Test the manual's procedures on a secure cluster (DRILL="NAME..." for some)
	@PROFILE=$(PROFILE) tests/drills/run.sh $(DRILL)

.PHONY: drills-s3
drills-s3: deps # Test the manual's procedures that need a bucket against MinIO (DRILL="NAME..." for some)
	@tests/drills/s3_replicas/run.sh $(DRILL)

.PHONY: drills-shared
drills-shared: deps # Test pools, limits and local reads with real daemons (DRILL="NAME..." for some)
	@PROFILE=$(PROFILE) tests/drills/shared_cluster/run.sh $(DRILL)

.PHONY: drills-switchover
drills-switchover: deps # Test the switchover of a live migration with real daemons (DRILL="NAME..." for some)
	@PROFILE=$(PROFILE) tests/drills/switchover/run.sh $(DRILL)

.PHONY: tla
tla: deps # Check the models with TLC at small sizes, including the expected failures (minutes)
	@$(CARGO) xtask tla

.PHONY: tla-long
tla-long: deps # Check the models at larger sizes (LIMIT= seconds for each)
	@$(CARGO) xtask tla --long $(if $(LIMIT),--limit-s $(LIMIT))

.PHONY: trace
trace: deps # Check traces of the code against the models; faulty traces must be rejected
	@$(CARGO) xtask trace

.PHONY: bench
bench: deps # Measure performance against its budgets into target/bench/report.json (QUICK=1, ONLY=T6,T16)
	deploy/build.sh release
	$(TARGET)/release/ubs-bench suite $(if $(QUICK),--quick) \
	    $(if $(ONLY),--only '$(ONLY)') $(if $(CASE),--case '$(CASE)')
