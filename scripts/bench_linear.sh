#!/usr/bin/env bash
# Level `linear` on three nodes, as Markdown tables: failover time, cost compared with `eventual`
# and `quorum`, and writes per second compared with etcd.
#
#   scripts/bench_linear.sh                      everything, about ten minutes
#   scripts/bench_linear.sh --quick              at most three minutes after the build, noisier
#   scripts/bench_linear.sh --only failover,etcd --binary target/release/kvorum
#
# --help lists every option. Needs python3 and redis-tools; the etcd part also needs Debian's
# etcd-server, etcd-client and nghttp2-client.
set -euo pipefail
cd "$(dirname "$0")/.."

builds=1
for argument in "$@"; do
  case $argument in
    --help | -h | --binary | --binary=* | --kvorum | --kvorum=*) builds=0 ;;
  esac
done
command -v python3 >/dev/null || { echo 'bench_linear.sh: python3 is missing' >&2; exit 1; }
[[ $builds == 0 ]] || cargo build --release --locked --bin kvorum
exec python3 scripts/bench_linear.py "$@"
