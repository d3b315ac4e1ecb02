#!/usr/bin/env bash
# Every test there is, from a bare Debian or Ubuntu with cargo and Node.js: installs what else
# is missing, asks Redis whether the blessed transcripts are right, and then plays real clients
# beside cargo's tests, whose closing lines end the output. Before those it prints the slowest tests
# and the time of each stage.
#
#   scripts/test.sh [ARGUMENTS OF CARGO TEST…]
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/stages.sh
# Incremental compilation would slow down the first build.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL-0}

command -v cargo >/dev/null || { echo "test.sh: cargo is missing (https://rustup.rs)" >&2; exit 1; }
require_node

missing=()
have() { command -v "$1" >/dev/null || missing+=("${@:2}"); }
have redis-server redis-server
have redis-cli redis-tools
have openssl openssl
PATH=$PATH:/usr/sbin have ip iproute2
PATH=$PATH:/usr/sbin have haproxy haproxy
have python3 python3
python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
/usr/bin/python3 -c 'import redis' 2>/dev/null || missing+=(python3-redis)
apt_install "${missing[@]}"

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
timings=$target/timings
mkdir -p "$timings"
STAGE_TIMES=$timings/stages
: >"$STAGE_TIMES"
: >"$timings/waits"

failed=()
step() { stage "$@" || failed+=("$1"); }

# End-to-end tests mostly wait. Simulations have their own clock, so they take the idle time, but
# keep a share of a machine that has none.
cargo_tests() {
  local run=(cargo test --no-fail-fast --config "target.'cfg(all())'.runner = 'scripts/run_test_binary.sh'")
  [[ $# == 0 ]] || { "${run[@]}" --tests "$@"; return; }
  nice -n 5 "${run[@]}" --lib -- simulation:: >"$timings/simulations" 2>&1 &
  local simulations=$! status=0
  "${run[@]}" --tests -- --skip simulation:: || status=$?
  wait "$simulations" || status=$?
  cat "$timings/simulations"
  return "$status"
}

# Downloads overlap with the build. If they fail, clients.sh tries again below and reports why.
scripts/clients.sh --install >/dev/null 2>&1 &
installer=$!
step 'build' cargo test --quiet --no-run --tests --test bless
wait "$installer" || true
step 'transcripts against Redis' scripts/bless.sh
# A plain `cargo build` would resolve other features and compile the crates once more.
stage 'real clients' env KVORUM_BIN="${KVORUM_BIN:-$target/debug/kvorum}" scripts/clients.sh \
  >"$timings/clients" 2>&1 &
clients=$!
echo '== cargo test'
status=0
KVORUM_TEST_WAITS=$timings/waits cargo_tests "$@" | python3 scripts/timings.py "$timings" || status=$?
wait "$clients" || { cat "$timings/clients"; failed+=('real clients'); }

# Nothing is printed after cargo's own closing lines unless another stage has failed.
[[ ${#failed[@]} == 0 ]] || { printf 'test.sh: FAILED beside cargo test: %s\n' "${failed[@]}"; exit 1; }
exit "$status"
