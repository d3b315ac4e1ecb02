#!/usr/bin/env bash
# Makes the profile for a profile-guided build, and prints its path.
#
#   RUSTFLAGS=-Cprofile-use=$(scripts/package/profile.sh) \
#     cargo build --release --package kvorum --target "$(rustc --print host-tuple)"
#
# It builds Kvorum with counters and runs `scripts/bench.sh training`, which together take about
# twice as long as a release build. A profile fits only its source, compiler and target.
set -euo pipefail
cd "$(dirname "$0")/../.."
[[ $# == 0 ]] || { sed -n '2,8s/^# \{0,1\}//p' "$0"; [[ $1 == --help ]]; exit; }

host=$(rustc --print host-tuple)
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
profdata=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
[[ -x $profdata ]] || profdata=$(command -v "llvm-profdata-$llvm") || {
  echo "profile.sh: llvm-profdata is missing: rustup component add llvm-tools, or apt install llvm-$llvm" >&2
  exit 1
}

dir=$(realpath -m "${CARGO_TARGET_DIR:-target}")/profile
build=(cargo build --locked --package kvorum --target-dir "$dir")
CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false "${build[@]}" --example replay_load
# With an example, the dependencies would get other features, and their functions other names.
RUSTFLAGS=-Cprofile-generate "${build[@]}" --release --bin kvorum --target "$host"
rm -rf "$dir/counts" "$dir"/*.profdata
LLVM_PROFILE_FILE=$dir/counts/%m.profraw scripts/bench.sh training \
  --kvorum "$dir/$host/release/kvorum" --generators "$dir/debug/examples" >&2
# Cargo builds again only if the name changes.
profile=$dir/$(date +%s).profdata
"$profdata" merge --output="$profile" "$dir/counts"
echo "$profile"
