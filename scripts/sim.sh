#!/usr/bin/env bash
# Deterministic simulations, seed after seed: prints each failure with the command that repeats it,
# and at the end the figures. Fails if any seed does.
#
#   scripts/sim.sh 0 1000                real nodes under random faults: seeds 0 to 999
#   scripts/sim.sh 17                    one seed, with its log or trace
#   scripts/sim.sh --test healing 0 20   the tests of this module or name in src/simulation instead
#   scripts/sim.sh --of members 0 20000  one protocol instead, which is much faster:
#
#     members    the group that decides on members and on who holds what
#     moves      what moves from node to node while clients read and write
#     consensus  the log that the group agrees on
#     linear     one group of level linear, with its clients
#
# With real nodes:
#
#   SIM_SCENARIO=clock only seeds whose scenario has this in its name
#   SIM_SECONDS=3600   starts no further seed after this time
#   SIM_RUNS=2         runs each seed twice, and compares the histories
#   SIM_LOG=debug      the filter of the log
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/stages.sh

usage() { sed -n '2,20s/^# \{0,1\}//p' "$0"; }

test=simulation::scenario::cluster_keeps_its_promises_whatever_fails
while [[ ${1-} == --* ]]; do
  case $1:${2-} in
    --test:?*) test=simulation::${2#simulation::} ;;
    --of:clusters) ;;
    --of:members) test=meta::tests::group::there_is_one_document_whatever_fails ;;
    --of:moves) test=meta::tests::migration::members_come_and_go_and_no_read_is_stale ;;
    --of:consensus) test=raft::tests::simulation::groups_agree_whatever_fails ;;
    --of:linear) test=linear::tests::simulation::group_is_strictly_serializable_whatever_fails ;;
    --help:*) usage; exit ;;
    *) usage >&2; exit 2 ;;
  esac
  shift 2
done
[[ $# == 1 || $# == 2 ]] || { usage >&2; exit 2; }

# Real nodes run with their debug assertions.
package=kvorum-${test%%::*} profile=test
[[ $test == simulation::* ]] || profile=quick test=${test#*::}
build=(--locked --profile "$profile" --package "$package")
require_tests "$test" "${build[@]}" --
run=(cargo test --quiet "${build[@]}" -- --nocapture --test-threads 1 "$test")

if [[ $# == 1 ]]; then
  SEED=$1 exec "${run[@]}"
elif [[ $test == simulation::* ]]; then
  SIM_FROM=$1 SIM_TO=$2 exec "${run[@]}"
fi

from=$1 to=$2 cores=$(nproc)
each=$(((to - from + cores - 1) / cores))
began=$(date +%s.%N)
pids=()
for ((core = 0; core < cores; core++)); do
  first=$((from + core * each))
  last=$((first + each < to ? first + each : to))
  ((first < last)) || continue
  SIM_FROM=$first SIM_TO=$last SIM_EVERY=5000 RUST_BACKTRACE=0 "${run[@]}" 2>&1 |
    grep --line-buffered -E '^(sim:|seed |  replay:|thread)' &
  pids+=($!)
done
status=0
for pid in "${pids[@]}"; do wait "$pid" || status=1; done
awk -v n=$((to - from)) -v began="$began" -v ended="$(date +%s.%N)" \
  'BEGIN { s = ended - began; printf "sim.sh: %d seeds in %.0f s, %.0f seeds/s\n", n, s, n / s }'
exit $status
