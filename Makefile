# Each target wraps cargo or a script. There are four kinds of build:
#
#   dev         our crates unoptimized and incremental, for edits: build, up, quick, try
#   optimized   dev with the store optimized (.cargo/optimized.toml): demo, test, sim, chaos, and all of CI
#   release     what users run: install, cluster, bench, bench-cpu, bench-failover, bench-sites
#   tuned       release, with LTO and PGO for rdb-server (scripts/tune.sh): deb, deb-test, dist, image
#
# Dev and optimized builds share their dependencies. They select --workspace, because -p would change the dependencies'
# features and recompile them. Release builds all select the same three packages, to leave out test-only features.

.DEFAULT_GOAL := help
.PHONY: help setup build release install uninstall up down cluster demo try quick test test-forwarding verify fix bench bench-heal openapi api-check upgrade-check
.PHONY: sim sim-build sim-bugs sim-coverage sim-search chaos chaos-build chaos-short damage fuzz fuzz-parsers deb deb-test clean clean-cache
.PHONY: tuned dist image image-test chart-test scale-test bench-failover bench-sites bench-published

PREFIX ?= $(HOME)/.local
# Some shells do not expand the tilde in PREFIX=~/dir.
bindir := $(DESTDIR)$(patsubst ~/%,$(HOME)/%,$(PREFIX))/bin

cache := $(or $(XDG_CACHE_HOME),$(or $(HOME),$(CURDIR)/.local)/.cache)/flaredb
# The tools that the set-up scripts install; see scripts/tools.sh.
export PATH := $(PATH):$(cache)/tools/bin

target := $(or $(CARGO_TARGET_DIR),target)
bin := $(or $(BUILT),$(target)/debug)
release_bin := $(or $(BUILT),$(target)/release)
tuned_bin := $(or $(BUILT),$(target)/tuned)
dist := $(or $(DIST),$(target)/dist)
optimized := --config .cargo/optimized.toml
release_flags := --release --locked -p rdb-server -p rdb-cli -p rdb-bench
build = $(if $(BUILT),,scripts/setup.sh && cargo build --timings $(1))

help: ## list the targets
	@awk -F '## ' '/^[a-z-]+:.*## / { sub(/:.*/, "", $$1); printf "  make %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo '  ARGS="..."  passes arguments to demo, try, test, bench, bench-cpu, bench-failover, bench-sites, api-check, sim-bugs, sim-coverage, chaos, fuzz-parsers and image'
	@echo '  BUILT=DIR   uses prebuilt binaries for install, deb, deb-test, dist, image, demo, bench, bench-cpu, bench-failover, bench-sites, api-check, image-test, chart-test, sim and chaos'
	@echo '  FLAREDB_NO_INSTALL=1  reports missing tools instead of installing them'

setup: ## find or install the build prerequisites (other targets run this first)
	@scripts/setup.sh

build: ## build unoptimized rdb-server and flaredb in target/debug
	$(call build,--workspace --bin rdb-server --bin flaredb)

release: ## build optimized rdb-server and flaredb in target/release
	$(call build,$(release_flags) --bin rdb-server --bin flaredb)

tuned: ## like release, with LTO and PGO, in target/tuned (FLAREDB_TUNE=0 skips them)
	$(if $(BUILT),,scripts/tune.sh)

install: release ## install both in PREFIX/bin (default ~/.local/bin; honors DESTDIR)
	mkdir -p "$(bindir)"
	install -m 755 "$(release_bin)/rdb-server" "$(release_bin)/flaredb" "$(bindir)"

uninstall: ## remove both from PREFIX/bin; data directories stay
	rm -f "$(bindir)/rdb-server" "$(bindir)/flaredb"

up: build ## start one unoptimized store in the background, with data in ./data
	scripts/up.sh

down: ## stop that store
	@scripts/down.sh

cluster: release ## run three local stores with Sentinel and Cluster ports, until Ctrl-C
	scripts/cluster.sh

demo: ## run three stores, inject faults, and check that no write is lost
	$(call build,$(optimized) --workspace --bin flaredb)
	"$(bin)/flaredb" demo $(ARGS)

try: build ## run the black-box tests that ARGS selects, on the unoptimized build
	cargo test --workspace --test e2e -- $(ARGS)

quick: setup ## run rustfmt, clippy and the tests that start no process
	scripts/verify.sh --quick
	scripts/test.sh --quick

test: ## run the tests, with cargo-nextest if it is installed
	@scripts/test-setup.sh && scripts/setup.sh
	scripts/test.sh $(ARGS)

test-forwarding: ## run the Redis and HTTP tests through a store without a replica (needs cargo-nextest)
	@scripts/test-setup.sh && scripts/setup.sh
	scripts/test.sh --forwarding $(ARGS)

verify: ## check formatting, lints, doc links, scripts and dependencies
	@scripts/verify-setup.sh && scripts/setup.sh
	scripts/verify.sh

fix: setup ## format the code and apply clippy's fixes
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

bench: release ## benchmark the release build against etcd, Kvrocks and Valkey
	$(call build,$(release_flags) --bin rdb-bench)
	scripts/bench.sh "$(release_bin)/rdb-bench" $(ARGS)

bench-cpu: release ## measure the CPU time of commands beside release 0.5.0, Valkey and Kvrocks
	$(call build,$(release_flags) --bin rdb-bench)
	scripts/bench-cpu.sh "$(release_bin)/rdb-bench" $(ARGS)

bench-failover: release ## measure a Redis client's lost writes and pauses in a failover, beside Valkey
	$(call build,$(release_flags) --bin rdb-bench)
	@scripts/test-setup.sh --failover
	"$(release_bin)/rdb-bench" redis-failover $(ARGS)

bench-sites: release ## measure a Redis client in three zones that are 40 ms apart, beside Valkey
	$(call build,$(release_flags) --bin rdb-bench)
	@scripts/test-setup.sh --failover
	"$(release_bin)/rdb-bench" sites $(ARGS)

bench-published: release ## measure every figure of docs/reference/performance.md
	$(call build,$(release_flags) --bin rdb-bench)
	@scripts/test-setup.sh && scripts/test-setup.sh --failover
	scripts/bench.sh scripts/bench-published.sh "$(release_bin)/rdb-bench"

bench-heal: release chaos-build ## time the healing of a partition with 1M divergent keys a side
	"$(bin)/rdb-chaos" heal $(if $(findstring --rdb-server,$(ARGS)),,--rdb-server "$(release_bin)/rdb-server") $(ARGS)

openapi: setup ## regenerate specs/003-kvs-consistency/contracts/openapi.json
	WRITE_OPENAPI=1 cargo test --workspace --lib -q -- http::openapi

api-check: ## fuzz the HTTP API with Schemathesis
	$(call build,$(optimized) --workspace --bin rdb-server)
	$(if $(BUILT),RDB_SERVER="$(BUILT)/rdb-server") scripts/schemathesis.sh $(ARGS)

upgrade-check: setup ## test the upgrade from the latest release (OLD=DIR for other binaries)
	scripts/upgrade-check.sh $(OLD)

scale-test: setup ## grow a loaded cluster to nine stores, lose a zone and shrink it, with the CLI of the latest release
	scripts/upgrade-check.sh --scale

sim: sim-build ## simulate fixed seeds, and require every pair of features to meet (SEEDS=1000, COVERAGE=100 percent)
	"$(bin)/rdb-sim" search --seeds $(or $(SEEDS),1000) --coverage $(or $(COVERAGE),100)

sim-build:
	$(call build,$(optimized) --workspace --bin rdb-sim)

sim-bugs: sim-build ## check that the simulator catches every planted bug
	"$(bin)/rdb-sim" bugs --known testing/sim/caught-by $(ARGS)

sim-coverage: setup ## measure which lines of the product the simulator runs (SEEDS=100)
	SEEDS=$(SEEDS) scripts/sim-coverage.sh $(ARGS)

sim-search: sim-build ## simulate new seeds, continuing the last search (MINUTES=10)
	"$(bin)/rdb-sim" search --state target/sim-next-seed --seeds 1000000 --coverage 0 --minutes $(or $(MINUTES),10)

chaos-build:
	@scripts/chaos-setup.sh
	$(call build,$(optimized) --workspace --bin rdb-server --bin rdb-chaos)

chaos: chaos-build ## inject faults into real stores and check the client histories (MINUTES=10)
	"$(bin)/rdb-chaos" run --minutes $(or $(MINUTES),10) $(ARGS)

chaos-short: chaos-build ## run the control experiments, then each fault once with TLS and auth, the last five with shards
	"$(bin)/rdb-chaos" control --etcd-if-installed $(ARGS)
	"$(bin)/rdb-chaos" run --seed 3 --rounds 15 --unplaced-rounds 10 --longest 5 --patience 5 --secure $(ARGS)

damage: ## damage a file of a loaded store, and count how often it rebuilds itself (CASES=200)
	$(call build,$(optimized) --workspace --bin rdb-server)
	DAMAGE_CASES=$(or $(CASES),200) cargo test $(optimized) --workspace --test e2e -- --nocapture damage_to_any_file

fuzz: setup ## feed mutated input to each decoder (MINUTES=10 each; needs cargo-nextest)
	FUZZ_SECONDS=$$((60 * $(or $(MINUTES),10))) cargo nextest run $(optimized) --workspace --tests --profile fuzz fuzz_

fuzz-parsers: setup ## fuzz the Redis, Lua and CSV parsers with coverage guidance (MINUTES=10 each)
	MINUTES=$(or $(MINUTES),10) scripts/fuzz.sh $(ARGS)

deb: ## build the Debian package (needs dpkg-dev)
	BUILT="$(BUILT)" scripts/deb.sh

deb-test: ## install, run and purge the package in a fresh Debian (PACKAGE=FILE skips the build)
	BUILT="$(BUILT)" scripts/test-deb.sh $(PACKAGE)

dist: tuned ## build a tarball and its checksum in target/dist (or DIST)
	scripts/dist.sh "$(tuned_bin)" "$(dist)"

image: dist ## build the container images flaredb:VERSION and flaredb:redis (BASE=IMAGE; ENGINE=docker, podman or buildah)
	ENGINE="$(ENGINE)" BASE="$(BASE)" scripts/image.sh "$(dist)/flaredb" $(ARGS)

image-test: build ## build the tarball and the image, and run the Compose file under podman
	scripts/test-image.sh "$(bin)"

chart-test: build ## lint the Helm chart, apply it to a kube-apiserver, and run its command lines
	BUILT="$(bin)" scripts/test-chart.sh

clean: ## remove the target directory
	cargo clean

clean-cache: ## remove the compiled RocksDB and releases, and the downloaded tools (~/.cache/flaredb)
	rm -rf "$(cache)" .local/libclang .cargo/local.toml
