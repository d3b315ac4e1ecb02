#!/usr/bin/env bash
# The fault test on nodes that are built with ThreadSanitizer and run four threads each. It fails if
# the test does, or if there is a report. Reports are kept in target/tsan/reports.
#
#   scripts/tsan.sh [KIND] SECONDS       builds and runs; the arguments are those of faults.sh
#   scripts/tsan.sh build                only builds the node, as target/tsan/kvorum
#   scripts/tsan.sh run [KIND] SECONDS   only runs
#
# The standard library is built too, or its locks would cause false reports. That needs its source:
# `rustup component add rust-src`. Stack traces need llvm-symbolizer or addr2line.
#
#   RUST_SRC_PATH=DIR   that source's directory `library`, if it is not in the toolchain
#   TSAN_OPTIONS=…      further options of the sanitizer
#   FAULT_…             as for faults.sh, but by default one cluster runs at a time
set -euo pipefail
cd "$(dirname "$0")/.."

dir=$PWD/target/tsan

usage() { sed -n '2,14s/^# \{0,1\}//p' "$0"; }
fail() { echo "$1" >&2; exit 1; }

build() {
  local host library=${RUST_SRC_PATH:-$(rustc --print sysroot)/lib/rustlib/src/rust/library}
  [[ -d $library/std ]] || fail "no source of the standard library in $library: see --help"
  host=$(rustc --print host-tuple)
  # The sanitizer cannot see jemalloc pass memory from one thread to another. Cargo has no other way
  # than this variable to take the source from outside the toolchain.
  RUSTC_BOOTSTRAP=1 RUSTFLAGS=-Zsanitizer=thread CARGO_INCREMENTAL=0 \
    __CARGO_TESTS_ONLY_SRC_ROOT=$library \
    cargo build --locked -Zbuild-std --target "$host" --target-dir "$dir" \
    --bin kvorum --features system-allocator
  ln -sf "$host/debug/kvorum" "$dir/kvorum"
}

run() {
  [[ -x $dir/kvorum ]] || fail "no node in $dir: run scripts/tsan.sh build"
  local reports status=0
  reports=$dir/reports/$(date +%Y%m%d-%H%M%S)
  mkdir -p "$reports"
  # A node goes on after a report and keeps its exit status, so that one run collects them all.
  local options="log_path='$reports/node' exitcode=0 allow_addr2line=1"
  # The sanitizer defers a signal until its thread makes a call that it intercepts. The main thread
  # sleeps in futex(2), so a node would never see the SIGTERM of a restart.
  export FAULT_SKIP=restart${FAULT_SKIP:+,$FAULT_SKIP}
  TSAN_OPTIONS="$options suppressions='$PWD/scripts/tsan-suppressions.txt' ${TSAN_OPTIONS-}" \
    KVORUM_BIN=$dir/kvorum FAULT_THREADS=${FAULT_THREADS:-4} FAULT_CLUSTERS=${FAULT_CLUSTERS:-1} \
    scripts/faults.sh "$@" || status=$?
  if grep -rq ThreadSanitizer "$reports"; then
    grep -rhE '(SUMMARY|FATAL|ERROR): ThreadSanitizer' "$reports" | sort | uniq -c | sort -rn || true
    fail "ThreadSanitizer has reports in $reports"
  fi
  echo "ThreadSanitizer has no reports"
  return "$status"
}

case ${1-} in
  --help) usage ;;
  build) build ;;
  run) run "${@:2}" ;;
  *)
    [[ ${*: -1} =~ ^[0-9]+$ ]] || { usage >&2; exit 2; }
    build
    run "$@"
    ;;
esac
