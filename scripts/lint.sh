#!/usr/bin/env bash
# The linters: rustfmt and clippy; ruff on every Python file that ruff.toml does not exempt, and
# mypy on those of them that are not tests. Biome and tsc on the console's JavaScript.
# Installs ruff and mypy under target/lint, and the other two under scripts/lint-js.
#
#   scripts/lint.sh             everything
#   scripts/lint.sh --python    only ruff and mypy
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/stages.sh

case ${1-} in
  '' | --python) ;;
  *) sed -n '2,7s/^# \{0,1\}//p' "$0"; [[ $1 == --help ]] && exit 0 || exit 2 ;;
esac

tools=$PWD/target/lint

check_types() {
  local listed file files=()
  listed=$("$tools/bin/ruff" check --show-files) || return
  while read -r file; do
    file=${file#"$(pwd -P)"/}
    case /$file in
      */tests/* | */test_*.py | *_test.py) ;;
      *.py) files+=("$file") ;;
    esac
  done <<<"$listed"
  # Exempt modules that these import are read for their types, but not reported on.
  "$tools/bin/mypy" --strict --allow-untyped-calls --follow-imports=silent \
    --cache-dir "$tools/mypy-cache" "${files[@]}"
}

lint_python() {
  local wanted=scripts/lint-requirements.txt
  if ! cmp -s "$wanted" "$tools/installed.txt"; then
    python3 -c 'import ensurepip' 2>/dev/null || apt_install python3 python3-venv
    python3 -m venv --clear "$tools"
    "$tools/bin/pip" install --quiet --disable-pip-version-check -r "$wanted"
    cp "$wanted" "$tools/installed.txt"
  fi
  stage ruff "$tools/bin/ruff" check --no-cache
  stage mypy check_types
}

lint_javascript() {
  require_node
  local js_tools=scripts/lint-js/node_modules
  if ! cmp -s scripts/lint-js/package-lock.json "$js_tools/installed.json"; then
    npm ci --prefix scripts/lint-js --silent --no-audit --no-fund
    cp scripts/lint-js/package-lock.json "$js_tools/installed.json"
  fi
  stage biome "$js_tools/.bin/biome" ci --error-on-warnings src/admin/console tests/console \
    tests/clients/matrix
  stage tsc "$js_tools/.bin/tsc" --project scripts/lint-js
}

[[ ${1-} != --python ]] || { lint_python; exit; }

# These mostly wait for downloads, so they run beside clippy.
{ lint_python; lint_javascript; } &
others=$!
trap 'wait "$others" || true' EXIT
stage rustfmt cargo fmt --all --check
stage clippy cargo clippy --quiet --locked --all-targets -- -D warnings
# --all-targets leaves out a test with `test = false`.
stage 'clippy on bless' cargo clippy --quiet --locked --test bless -- -D warnings
# Any test enables the feature `simulation`.
stage 'clippy on the product' cargo clippy --quiet --locked -- -D warnings
trap - EXIT
wait "$others"
