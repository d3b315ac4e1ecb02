#!/usr/bin/env bash
# Times `kvorum import` into one node against redis-server's load of the same RDB file, and reports
# the importer's peak memory, as a Markdown table.
#
#   scripts/bench_import.sh                        one million and ten million keys
#   scripts/bench_import.sh 100000                 these numbers of keys
#   KVORUM_BIN=PROGRAM scripts/bench_import.sh     without building
#
# VALUE_SIZE is the bytes of each string (default 64). Needs redis-server, redis-tools, python3, and
# about 2 GB of memory and of temporary space for ten million keys.
set -euo pipefail
cd "$(dirname "$0")/.."

for program in python3 redis-server redis-cli; do
  command -v "$program" >/dev/null || { echo "bench_import.sh: $program is missing" >&2; exit 1; }
done
[[ -n ${KVORUM_BIN:-} ]] || cargo build --release --locked --bin kvorum
kvorum=${KVORUM_BIN:-${CARGO_TARGET_DIR:-target}/release/kvorum}
unset KVORUM_BIN
[[ $# -gt 0 ]] || set -- 1000000 10000000

dir=$(mktemp -d)
server=
trap '[[ -z $server ]] || kill "$server"; wait; rm -rf "$dir"' EXIT

free_port() {
  python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'
}

# Starts a server that listens on $port, and waits until it has loaded its data.
start() {
  "$@" >"$dir/log" 2>&1 &
  server=$!
  until [[ $(redis-cli -p "$port" dbsize 2>/dev/null) =~ ^[0-9]+$ ]]; do
    kill -0 "$server" || { server=; cat "$dir/log" >&2; exit 1; }
    sleep 0.1
  done
}

stop() {
  kill "$server"
  wait "$server" || true
  server=
}

# Runs a command, and prints its seconds and its peak memory in MB.
measure() {
  python3 - "$@" <<'END'
import re, subprocess, sys, time
start, peak_kb = time.monotonic(), 0
process = subprocess.Popen(sys.argv[1:], stdout=sys.stderr)
while process.poll() is None:
    with open(f"/proc/{process.pid}/status") as status:
        found = re.search(r"VmHWM:\s*(\d+)", status.read())
    peak_kb = int(found[1]) if found else peak_kb
    time.sleep(0.02)
print(f"{time.monotonic() - start:.2f} {peak_kb / 1000:.1f}")
END
}

echo '| keys | Redis loads, s | import, s | ratio | importer, MB |'
echo '|--:|--:|--:|--:|--:|'
for keys in "$@"; do
  rm -rf "$dir/dump.rdb" "$dir/node"
  port=$(free_port)
  redis=(redis-server --port "$port" --bind 127.0.0.1 --dir "$dir" --save '')
  start "${redis[@]}" --enable-debug-command local
  redis-cli -p "$port" debug populate "$keys" key "${VALUE_SIZE:-64}" >/dev/null
  redis-cli -p "$port" save >/dev/null
  stop
  start "${redis[@]}"
  load_s=$(sed -n 's/.*DB loaded from disk: \([0-9.]*\) seconds/\1/p' "$dir/log")
  stop
  start "$kvorum" server --port "$port" --peer-port "$(free_port)" --data-dir "$dir/node"
  read -r import_s memory < <(measure "$kvorum" import "$dir/dump.rdb" --port "$port")
  [[ $(redis-cli -p "$port" dbsize) == "$keys" ]] || { echo "keys are missing" >&2; exit 1; }
  stop
  ratio=$(python3 -c "print(f'{$import_s / $load_s:.2f}')")
  echo "| $keys | $load_s | $import_s | $ratio | $memory |"
done
