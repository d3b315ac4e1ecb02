#!/usr/bin/env bash
# Tests the web console in headless Chromium, against real nodes (KVORUM_BIN, or a debug build).
# Installs what is missing. CHROMIUM names another browser than the chromium on PATH.
#
#   scripts/console.sh    leaves screenshots, wide and narrow, light and dark, in target/console
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/stages.sh

[[ $# == 0 ]] || { sed -n '2,5s/^# \{0,1\}//p' "$0"; [[ $1 == --help ]] && exit 0 || exit 2; }

missing=()
have() { command -v "$1" >/dev/null || missing+=("${@:2}"); }
have "${CHROMIUM:-chromium}" chromium fonts-inter
require_node
apt_install "${missing[@]}"
npm ci --prefix tests/console --silent --no-audit --no-fund

[[ -n ${KVORUM_BIN-} ]] || cargo build --quiet
CHROMIUM=$(command -v "${CHROMIUM:-chromium}")
export CHROMIUM KVORUM_BIN=${KVORUM_BIN:-${CARGO_TARGET_DIR:-target}/debug/kvorum}
export SCREENSHOTS=$PWD/target/console
mkdir -p "$SCREENSHOTS"
exec node --test --test-reporter=spec tests/console/console.test.mjs
