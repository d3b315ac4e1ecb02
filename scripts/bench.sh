#!/usr/bin/env bash
# The benchmarks: Kvorum beside Valkey, Redis, etcd or an earlier build, as Markdown tables.
#
#   scripts/bench.sh SUBJECT…     --help lists the subjects and options
#
# Needs python3. It builds what a subject needs from this tree, and names any other missing program.
set -euo pipefail
cd "$(dirname "$0")/.."

command -v python3 >/dev/null || { echo 'bench.sh: python3 is missing' >&2; exit 1; }
PYTHONPATH=scripts exec python3 -m bench "$@"
