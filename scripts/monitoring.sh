#!/usr/bin/env bash
# Checks the metrics, the alert rules and the dashboard against a real Prometheus, which scrapes
# three nodes over HTTPS. Installs Debian's prometheus if it is missing.
#
#   scripts/monitoring.sh                    the checks, on KVORUM_BIN or a debug build
#   scripts/monitoring.sh --scrape-time N    instead, times scrapes of one node with N keys;
#                                            set KVORUM_BIN to a release build
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/stages.sh

case ${1-} in
  '' | --scrape-time) ;;
  *) sed -n '2,7s/^# \{0,1\}//p' "$0"; [[ $1 == --help ]] && exit 0 || exit 2 ;;
esac

missing=()
have() { command -v "$1" >/dev/null || missing+=("$2"); }
have promtool prometheus
have openssl openssl
have python3 python3
apt_install "${missing[@]}"

[[ -n ${KVORUM_BIN-} ]] || cargo build --quiet
binary=${KVORUM_BIN:-${CARGO_TARGET_DIR:-target}/debug/kvorum}
exec python3 scripts/monitoring/check.py "$binary" "$@"
