#!/usr/bin/env bash
# Kvorum beside Valkey on what programs send, as Markdown tables: common patterns, replays of the
# jobs on one node and on three, a sweep over all data commands, latency during log rewrites, and
# collections larger than memory.
#
#   scripts/bench_traffic.sh                                 everything, about half an hour
#   scripts/bench_traffic.sh --quick --only patterns mixes
#   scripts/bench_traffic.sh --only sweep --match 'small hash' --kvorum target/quick/kvorum
#
# --help lists every option. Needs python3, redis-tools and Valkey 9. The first replay of a job
# installs and runs its program, as scripts/jobs.sh does.
set -euo pipefail
cd "$(dirname "$0")/.."

if [[ " $* " != *' --help '* ]]; then
  [[ " $* " == *' --kvorum'[\ =]* ]] || cargo build --release --locked --bin kvorum
  [[ " $* " == *' --replay-load'[\ =]* ]] || cargo build --release --locked --example replay_load
  [[ " $* " == *' --storage-load'[\ =]* ]] || cargo build --release --locked --example storage_load
fi
exec python3 scripts/bench_traffic.py "$@"
