#!/usr/bin/env bash
# What clusters of many nodes cost: balance, moves, the size of the topology, gossip. The program's own planner and
# gossip work it out in one process, so a thousand nodes need no thousand machines.
#
#   scripts/scale.sh                 10, 100, 250 and 1,000 nodes: some ten minutes
#   scripts/scale.sh 30              as many as you like
set -euo pipefail
cd "$(dirname "$0")/.."

[[ ${1:-} != --help ]] || { sed -n '2,7s/^# \{0,1\}//p' "$0"; exit; }
[[ $# -gt 0 ]] || set -- 10 100 250 1000
exec cargo run --quiet --locked --profile quick -p kvorum --example scale -- "$@"
