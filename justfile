# Development recipes. CI (`.ci/run`) calls the same ones. Run `just` to list them.

target_dir := absolute_path(env("CARGO_TARGET_DIR", "target"))

# The binary that the recipes with live clusters test. Set HOLDFAST=PATH to test another one.
holdfast := env("HOLDFAST", target_dir / "release/holdfast")

# The Cargo profile that the benchmark recipes build. `just bench_profile=release compare` builds
# sooner and measures a slower binary.
bench_profile := "dist"
bench_holdfast := env("HOLDFAST", target_dir / bench_profile / "holdfast")
run_compare := "HOLDFAST=" + quote(bench_holdfast) + " python3 -B bench/compare.py"

# Long test runs repay the time it takes to optimize the store and the router. Short ones reuse the
# build of `cargo test` instead: `just optimized= sim`.
optimized := "--config profile.dev.package.holdfast-store.opt-level=1" + \
    " --config profile.dev.package.holdfast-router.opt-level=1"

# These recipes share one build, so one can run while another uses its executables.
long_test := "cargo test " + optimized + " --workspace"

[private]
default:
    @just --list

# Start a local cluster
[group("build")]
up *args:
    cargo run --release -- up {{args}}

# Build target/dist/holdfast with fat LTO, a release archive, and a Debian package; needs `dpkg-deb`
[group("build")]
dist:
    cargo build --profile dist --locked
    bash deploy/package.sh "{{target_dir}}/dist/holdfast" "{{target_dir}}/dist"
    bash deploy/debian/build.sh "{{target_dir}}/dist/holdfast" "{{target_dir}}/dist"

# Every test uses the build of `cargo test`, so each crate's code is generated once.
[doc("Run the checks that every change must pass")]
[group("suites")]
ci: format spelling links book workflows deploy-check dashboard-files console (test "--no-run") \
    (with-background "test" "lint")
    cargo test --workspace --no-run --test faults
    HOLDFAST="{{target_dir}}/debug/holdfast-under-test" {{just_executable()}} \
        with-background short-live-tests short-simulations

[private]
short-live-tests: browser-test (compat "tutorials" "three_hosts" "differential" "users" \
    "generated_clients" "monitoring" "--short") disk-faults
    {{just_executable()}} optimized= faults --smoke

[private]
short-simulations:
    {{just_executable()}} optimized= sim-directed

# The parts take hours, and need root and an idle machine. `--status` lists their results.
[doc("Run the long checks that have not passed on this commit yet: `just nightly faults`")]
[group("suites")]
nightly *args:
    python3 -B .ci/nightly.py {{args}}

# Tests on real processes often wait. This recipe gives the spare CPU time to work that does not
# depend on real time, under `SCHED_IDLE` so that it does not disturb them.
[private]
with-background foreground background:
    #!/usr/bin/env bash
    set -euo pipefail
    # Fall back to a low priority if the system does not permit that policy.
    idle=(chrt --idle 0)
    "${idle[@]}" true 2>/dev/null || idle=(nice -n 19)
    log="{{target_dir}}/{{background}}.log"
    "${idle[@]}" {{just_executable()}} --timestamp {{background}} >"$log" 2>&1 &
    job=$!
    trap 'pkill -P "$job" || true' EXIT
    {{just_executable()}} --timestamp {{foreground}}
    trap 'cat "$log"' EXIT
    wait "$job"

[private]
build-holdfast:
    [ -n "${HOLDFAST:-}" ] || cargo build --release

# Check Rust formatting
[group("static checks")]
format:
    cargo fmt --all --check

# Check spelling in code and documentation; needs `typos`
[group("static checks")]
spelling:
    typos

# Check relative links and anchors in Markdown files; needs `lychee`
[group("static checks")]
links:
    git ls-files -z '*.md' | xargs -0 lychee --offline --include-fragments --no-progress

# Build the documentation as a website in target/book, and check it; needs `mdbook` and `lychee`
[group("static checks")]
book:
    mdbook build --dest-dir "{{target_dir}}/book"
    lychee --offline --include-fragments --no-progress "{{target_dir}}/book/**/*.html"

# Serve the documentation at http://localhost:8400, to which the alerts link; needs `mdbook`
[group("build")]
serve-docs:
    mdbook serve --port 8400 --dest-dir "{{target_dir}}/book"

# Check the GitHub Actions workflows; needs `actionlint`
[group("static checks")]
workflows:
    actionlint

# Run Clippy on all targets, with warnings as errors
[group("static checks")]
lint:
    # `--all-targets` omits the tests that run only when named.
    cargo clippy --workspace --all-targets -- -D warnings
    cargo clippy --workspace --test '*' -- -D warnings

# Run Clippy on the other combinations of features, each of which checks the dependencies again
[group("static checks")]
lint-features:
    # The binary alone, which lacks the features that the tests enable.
    cargo clippy -- -D warnings
    # The part of the backup library that the router may use.
    cargo clippy -p holdfast-backup --no-default-features -- -D warnings

# Build the Rust API documentation, with warnings as errors
[group("static checks")]
docs:
    RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" \
        cargo doc --workspace --no-deps --document-private-items

# Check the scripts and the Helm chart in deploy/; installs its linters, some with `micromamba`
[group("static checks")]
deploy-check:
    bash deploy/check.sh

# Needs root and the Debian packages buildah, debootstrap, iproute2 and systemd-container,
# and the repository's history.
[doc("Build the image, and run the Compose file, the Helm chart and the Debian package")]
[group("tests")]
deploy-test: (compat "deploy.compose" "deploy.kubernetes" "deploy.systemd")

# Regenerate docs/reference (OpenAPI documents, metrics, configuration) from the code
[group("build")]
reference:
    HOLDFAST_BLESS=1 cargo test --workspace --lib -- is_up_to_date

# Regenerate the format files in tests/fixtures, unless this version is released, and the fuzz seeds
[group("build")]
formats:
    HOLDFAST_BLESS=1 cargo test --workspace --test formats --test corpus -- frozen committed_seeds

# Test the data API and the admin API of a live cluster against their OpenAPI documents
[group("tests")]
schemathesis: build-holdfast
    bash deploy/schemathesis.sh "{{holdfast}}"

# Run the unit and integration tests, and record the time of each in target/test-times.txt
[group("tests")]
test *args:
    #!/usr/bin/env bash
    set -euo pipefail
    mkdir -p "{{target_dir}}"
    cargo test --workspace --config 'target."cfg(unix)".runner="tests/report-time.sh"' {{args}} \
        | tee "{{target_dir}}/test.log"
    sed -nE 's/^test (.*) \.\.\. ok <(.*)s>$/\2 \1/p' "{{target_dir}}/test.log" \
        | sort -rn >"{{target_dir}}/test-times.txt"
    head "{{target_dir}}/test-times.txt"

# The limits assume the release binary. The load generators are optimized too, because they would
# otherwise use half of the CPU time.
[doc("Run the long load tests, or one of them: `just endurance scale_out`")]
[group("faults and load")]
endurance *args: build-holdfast
    HOLDFAST="{{holdfast}}" cargo test --config profile.dev.package.holdfast-tests.opt-level=2 \
        --workspace --test endurance -- --test-threads 1 --nocapture {{args}}

# Injects kills, pauses, partitions, packet loss, clock jumps and disk faults into clusters in
# network namespaces, then checks the client histories. Needs root and the Debian packages
# iproute2, nftables, strace and faketime.
[doc("Run the fault tests on three servers: `just faults --minutes 30 --concurrent-faults 2`")]
[group("faults and load")]
faults *args:
    {{long_test}} --test faults -- {{args}}

# Needs root, loop devices and the Debian packages e2fsprogs and xfsprogs.
[doc("Check the LSM against a model, with a power loss and a full disk at each step")]
[group("faults and load")]
disk-faults rounds="2":
    # A mount namespace that another program creates would keep a shared mount alive.
    unshare --mount cargo test --workspace --test model -- --disk-faults={{rounds}}

# Needs what `just disk-faults` needs. A round takes about five minutes.
[doc("Fill small disks, delete, and check the recovery: `just full-disk --first-seed 7 --rounds 1`")]
[group("faults and load")]
full-disk *args: (compat "full_disk" args)

# Run the deterministic simulation: `just sim --seeds 2000`, or `just sim --seed 7 --log info`
[group("simulation")]
sim *args:
    {{long_test}} --test sim -- {{args}}

# Crash simulated processes at each crash point, and again during recovery
[group("simulation")]
sim-crash-points times="1": (sim "--crash-points" times "--seeds" "200")

# Run the simulation's directed schedules, a seed with history GC and one that erases a server
[group("simulation")]
sim-directed: (sim "--directed" "--seeds" "3") (sim "--directed" "--leases" "--seeds" "3") \
    (sim "--seed" "4" "--think-ms" "80") (sim "--seed" "7") \
    (sim "--degraded" "--seeds" "5") (sim "--upgrade" "--seed" "3" "--think-ms" "200")

# Needs the repository's history. `--old PATH --new PATH` tests two binaries that are already built.
[doc("Upgrade three servers from the previous release under load, roll back, and finalize")]
[group("tests")]
upgrade-test *args:
    python3 -B tests/tests/upgrade/run.py {{args}}

# Three bugs also run a fault test, which needs what `just faults` needs. `--sim-only` skips those.
[doc("Check that the tests catch each bug in tests/mutants, or some: `just mutants locks-ignored`")]
[group("tests")]
mutants *args:
    python3 -B tests/mutants/run.py {{args}}

# Fuzz the decoders with libFuzzer for this many seconds per target: `just fuzz 600 range`
[group("tests")]
fuzz seconds="60" target="":
    bash fuzz/run.sh {{seconds}} {{target}}

# Strings that are compiled only with failpoints or the simulation.
test_only_strings := "answer-lost|step:log-written|not a valid simulation address"

# Check that the release binary contains no test hooks, serves requests, and can be packaged
[group("tests")]
smoke: build-holdfast
    ! grep -aqE '{{test_only_strings}}' "{{holdfast}}" \
        || { echo 'the release binary contains failpoints'; exit 1; }
    bash deploy/smoke.sh "{{holdfast}}"
    bash deploy/package.sh "{{holdfast}}" "{{target_dir}}/smoke"

# Test `just compare`, including a short run of each row on the release binary
[group("tests")]
bench-smoke: build-holdfast
    HOLDFAST="{{holdfast}}" python3 -B bench/test_compare.py

# Installs the programs under target/compat; needs APT, `micromamba` and Python's `venv` module.
[doc("Test the etcd API with real programs, or with some: `just compat etcdctl kubernetes`")]
[group("tests")]
compat *args: build-holdfast
    python3 -B tests/compat/main.py {{args}}

# Needs root, `ip`, cgroups, a loop device and 50 GB in TMPDIR, which must be on a disk.
[doc("Grow, upgrade and shrink a loaded cluster of 10 GB: `just soak --minutes 6 --data-gb 0.3`")]
[group("faults and load")]
soak *args: build-soak (compat "soak" args)

# Raise the soak's node count until writes are slow, on Holdfast and on etcd
[group("faults and load")]
soak-ramp *args: build-soak (compat "soak.ramp" args)

[private]
build-soak:
    [ -n "${HOLDFAST_SOAK:-}" ] || cargo build --release -p holdfast-cli -p holdfast-soak \
        --bin holdfast-soak

# Generate grafana/dashboards; installs Grafana's SDK under target/, and needs Python 3.11
[group("build")]
generate-dashboards *args:
    [ -x target/grafana-sdk/bin/pip ] || python3 -m venv target/grafana-sdk
    target/grafana-sdk/bin/pip install --quiet --no-compile -r grafana/requirements.txt
    target/grafana-sdk/bin/python -B grafana/generate.py {{args}}

# Check that the dashboards are current, and run the unit tests of the alerts; needs `promtool`
[group("static checks")]
dashboard-files: (generate-dashboards "--check")
    python3 -B grafana/check/main.py --static

# Check all dashboard queries, rules and alerts on a live cluster; needs `prometheus` and `promtool`
[group("tests")]
dashboards: build-holdfast
    HOLDFAST="{{holdfast}}" python3 -B grafana/check/main.py

# Draw the dashboards into target/dashboard-preview; needs `prometheus`, `chromium` and Node
[group("tests")]
preview-dashboards *args: generate-dashboards build-holdfast
    HOLDFAST="{{holdfast}}" python3 -B grafana/preview/main.py {{args}}

# Check and test the console, and verify that console/dist is current; needs Node 20.19 or 22.12
[working-directory: 'console']
[group("build")]
console:
    # `npm ci` rejects the lock file if its optional packages were written by another npm version.
    npm install --no-save --no-audit --no-fund
    git diff --exit-code package-lock.json
    npm run types
    npm run check
    npm test
    # Replace dist only if it differs, because Cargo rebuilds the crate that embeds it.
    npm run build -- --outDir ../target/console --emptyOutDir
    diff -rq dist ../target/console || { rm -r dist; cp -r ../target/console dist; \
        echo 'console/dist was out of date and has been rebuilt: commit it'; exit 1; }

# Test the console in Chromium against a real cluster; screenshots go to console/browser/out
[working-directory: 'console']
[group("tests")]
browser-test: build-holdfast
    HOLDFAST="{{holdfast}}" npm run browser

# Check licenses, sources, bans and RustSec advisories (needs network access); installs cargo-deny
[group("static checks")]
deny:
    cargo deny --version >/dev/null 2>&1 || cargo install --locked cargo-deny
    cargo deny --locked check

# Regenerate the third-party notices; installs cargo-about, needs Node, and takes a few minutes
[group("build")]
notices:
    cargo install --quiet --debug --locked --root target/ci-tools --features cli cargo-about@0.9.3
    cd console && npm install --no-save --no-audit --no-fund
    PATH="$PWD/target/ci-tools/bin:$PATH" python3 -B deploy/notices/generate.py

# Check the code and the tests with the oldest supported Rust version; needs `micromamba`
[group("static checks")]
msrv:
    #!/usr/bin/env bash
    set -euo pipefail
    version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
    rust="{{target_dir}}/rust-$version"
    [ -x "$rust/bin/cargo" ] \
        || micromamba create --yes --quiet --channel conda-forge --prefix "$rust" "rust=$version"
    PATH="$rust/bin:$PATH" cargo check --locked --workspace --tests --target-dir "$rust/target"

# Write a CycloneDX software bill of materials to target/sbom; installs cargo-cyclonedx
[group("build")]
sbom:
    bash deploy/sbom.sh

# Profile one row of `compare` by function and thread: `just profile lock --ranges 8`
[group("benchmarks")]
profile row="put" *args: build-to-compare
    # Separate processes let the report attribute each sample to a role.
    {{run_compare}} --alone --separate --rounds 1 --warm-up 1 --seconds 6 \
        --profile "{{target_dir}}/profile" --rows {{row}} {{args}}
    python3 -B bench/cpu_breakdown.py "{{target_dir}}/profile"

# Run the microbenchmarks, or those that match a filter: `just micro apply`
[group("benchmarks")]
micro *args:
    cargo bench --profile {{bench_profile}} --workspace \
        --bench codec --bench raft_log --bench transport --bench apply --bench range_cache \
        -- {{args}}

[private]
build-to-compare:
    [ -n "${HOLDFAST:-}" ] || cargo build --profile {{bench_profile}}

# Compare PUT throughput on 1,000 active ranges with that on 10
[group("benchmarks")]
many-ranges rounds="7" *args: build-to-compare
    {{run_compare}} --ranges 1000 --rows http-put --clients 256 \
        --baseline "{{bench_holdfast}}" --baseline-ranges 10 \
        --config '{"schedulers":{"split_by_load":false,"merge":false}}' --rounds {{rounds}} {{args}}

# Run the scorecard against etcd, or `just compare growth`, `isolation` or `zones`
[positional-arguments]
[group("benchmarks")]
compare *args: build-to-compare
    {{run_compare}} "$@"

# Draw the charts of docs/benchmarks.md from docs/benchmarks/; installs Matplotlib under target/
[group("build")]
charts:
    python3 -B tests/compat/tools.py matplotlib
    "{{target_dir}}/compat/matplotlib/bin/python" -B bench/charts.py
