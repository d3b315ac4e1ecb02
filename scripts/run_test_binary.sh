#!/usr/bin/env bash
# Cargo's runner for scripts/test.sh: runs one test binary so that it reports each test's duration.
set -euo pipefail

# End-to-end tests mostly wait, and tests/blackbox/support/permits.rs limits how many run nodes at
# once. The spare threads hold the tests that are queued for the whole machine.
if [[ $(basename "$1") == blackbox-* ]]; then
  export RUST_TEST_THREADS=${KVORUM_TEST_THREADS:-24}
fi
# A stable test harness accepts --report-time only with this variable. The compiler never sees it.
RUSTC_BOOTSTRAP=1 exec "$1" -Zunstable-options --report-time "${@:2}"
