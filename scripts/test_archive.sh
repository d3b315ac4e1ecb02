#!/usr/bin/env bash
# Tests the program in an archive of package.sh: it runs the tutorial, replays the transcripts, and
# opens the stores of all releases.
#
#   scripts/test_archive.sh ARCHIVE            all three
#   scripts/test_archive.sh ARCHIVE FILTER…    these tests of tests/blackbox instead
#
# A program for another architecture runs under qemu-user. That is slow, and does not show the
# weaker memory ordering of arm64. QEMU_LD_PREFIX names another C library than Debian's cross package.
set -euo pipefail
script=$(realpath "$0")
[[ -f ${1-} ]] || { sed -n '2,9s/^# \{0,1\}//p' "$0"; [[ ${1-} == --help ]] && exit 0 || exit 2; }
archive=$(realpath "$1")
shift
cd "$(dirname "$script")/.."
source scripts/stages.sh

fail() { echo "test_archive.sh: $*" >&2; exit 1; }

command -v redis-cli >/dev/null || fail 'redis-cli is missing: apt install redis-tools'
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tar --extract --strip-components=1 -C "$work" -f "$archive"
export KVORUM_BIN=$work/kvorum

# The ELF machine number, as binfmt_misc matches it.
case $(od -An -tu2 -j18 -N2 "$KVORUM_BIN" | tr -d ' ') in
  62) machine=x86_64 architecture=amd64 magic='\x3e\x00' ;;
  183) machine=aarch64 architecture=arm64 magic='\xb7\x00' ;;
  *) fail "$archive is neither for amd64 nor for arm64" ;;
esac

# `kvorum dev` starts itself again, so the kernel must know the emulator. If it does not, a user
# namespace gets a table of its own (Linux 6.7), which ends with the command.
with_emulator() {
  local rule=":qemu:M:18:$magic::$(command -v "qemu-$machine"):"
  unshare --user --map-root-user --mount bash -ec '
    mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
    printf %s "$0" >/proc/sys/fs/binfmt_misc/register
    exec "$@"' "$rule" "$@"
}

wrapper=()
if [[ $machine != "$(uname -m)" ]]; then
  export QEMU_LD_PREFIX=${QEMU_LD_PREFIX:-/usr/$machine-linux-gnu}
  export KVORUM_TEST_CLUSTERS=${KVORUM_TEST_CLUSTERS:-1}
  [[ -d $QEMU_LD_PREFIX ]] || fail "$QEMU_LD_PREFIX is missing: apt install libc6-$architecture-cross"
  "$KVORUM_BIN" --version >/dev/null 2>&1 || wrapper=(with_emulator)
  "${wrapper[@]}" "$KVORUM_BIN" --version \
    || fail "this machine cannot run $architecture programs: apt install qemu-user-binfmt"
fi

[[ $# -gt 0 ]] || set -- operations::tutorial commands::transcripts released::stores
for filter in "$@"; do require_tests "$filter" --test blackbox --; done
"${wrapper[@]}" cargo test --test blackbox -- "$@"
