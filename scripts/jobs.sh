#!/usr/bin/env bash
# Runs small jobs of programs that were written for Redis, as they are installed: queues, locks,
# sessions, caches, limits. One line tells how each went.
#
#   scripts/jobs.sh [JOB…]      all jobs whose commands the server knows, or these (--list names them)
#
#   --nodes N         against `kvorum dev` with so many nodes (default 3)
#   --node K          the node that jobs talk to (default 1); their workers talk to the next one.
#                     `all`: everything once with each. `forwarding`: nodes that do not coordinate
#   --level LEVEL     eventual (R=1 W=2, the default), quorum (R=2 W=2) or linear (Raft)
#   --grow            each job runs over and over while a cluster of its own grows from 1 node to 3 and
#                     to 5, and while its killed coordinator is replaced
#   --recipes         each lock and queue library in the `linear` keyspace of docs/recipes.md
#   --kill            kills node 1 with SIGKILL during each job and starts it again, over and over:
#                     locks and queues, which go on when a connection is lost
#   --leader FAULT    the same jobs, through a follower, while the leader of three nodes fails over and
#                     over. kill: SIGKILL and a restart. cut: TCP relays hold back its peer traffic,
#                     while clients still reach it. pause: SIGSTOP and SIGCONT. Below level linear,
#                     the coordinator takes the leader's place
#   --redis           against a redis-server of its own: is the job itself right?
#   --port P          against whatever serves at 127.0.0.1:P; it is emptied before each job, so one that
#                     holds keys is refused without --flush
#   --other-port P    with --port: another node of the same cluster, for the workers
#   --tags            with the setting of each program that puts its keys behind one hash tag
#   --allow-missing   exits with 0 even if some program could not be installed
#   --kvorum FILE     the program to judge (default: a debug build of this tree)
#
# Needs cargo, python3 and node. The rest is installed from its registries into ~/.cache/kvorum-jobs
# (or $XDG_CACHE_HOME), Debian's packages with apt by root. A job whose program cannot be had is
# skipped, and then the exit status is 1, as after a failure.
set -euo pipefail
cd "$(dirname "$0")/.."

builds=1
for argument in "$@"; do
  case $argument in
    --help | -h) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//p}' "$0"; exit 0 ;;
    --kvorum | --kvorum=* | --port | --port=* | --redis | --list) builds=0 ;;
  esac
done
command -v python3 >/dev/null || { echo 'jobs.sh: python3 is missing' >&2; exit 1; }
[[ $builds == 0 ]] || cargo build --quiet --locked --bin kvorum
exec python3 scripts/jobs.py "$@"
