# Sourced by the scripts that lint and test.
#
#   apt_install [PACKAGE…]        installs Debian packages, if any are named
#   require_node                  fails unless Node.js is recent enough; Debian's is not
#   stage NAME COMMAND…           runs a command and prints its time, also into $STAGE_TIMES if set
#   require_tests FILTER ARG…     fails unless `cargo test ARG… FILTER` selects a test

apt_install() {
  [[ $# -gt 0 ]] || return 0
  echo "$(basename "$0"): installing $*"
  local sudo=''
  [[ $(id -u) == 0 ]] || sudo=sudo
  $sudo apt-get update -qq
  # Debian would start the redis-server it installs; the tests start their own.
  $sudo env DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 apt-get install -y -qq \
    --no-install-recommends "$@" >/dev/null
}

require_node() {
  local wanted=26 found
  found=$(node --version 2>/dev/null) || found=none
  [[ $found =~ ^v([0-9]+) && ${BASH_REMATCH[1]} -ge $wanted ]] && command -v npm >/dev/null && return
  echo "$(basename "$0"): needs Node.js $wanted or later with npm (https://nodejs.org); found: $found" >&2
  return 1
}

stage() {
  local start=$SECONDS status=0
  echo "== $1"
  "${@:2}" || status=$?
  printf '%6d s  %s\n' $((SECONDS - start)) "$1" | tee -a "${STAGE_TIMES:-/dev/null}"
  return "$status"
}

# Cargo reports success when a filter matches nothing, as it does after a module has moved.
require_tests() {
  local listed
  listed=$(cargo test --quiet "${@:2}" "$1" --list) || return
  grep -q ': test$' <<<"$listed" && return
  echo "$(basename "$0"): no test matches $1" >&2
  return 1
}
