#!/usr/bin/env bash
# Makes the machines 10.0.0.1 to 10.0.0.3, each with its own network, /etc and /var/lib, and runs the
# scripts of the working directory and the steps that `kvorum setup` prints: on the workstation, which
# is this namespace, or on the machines.
# setup.rs starts it in new namespaces. PROGRAM is the binary, and PACKAGE has the package's files.
#
# The functions stand in for what needs a whole system. They use the package's settings and unit.
set -euo pipefail
export TOP=$PWD
hosts=(10.0.0.1 10.0.0.2 10.0.0.3)
trap '[ $? = 0 ] || tail -n 20 "$TOP"/*.log' EXIT

sudo() { "$@"; }
scp() { cp -r "$2" "$TOP/home-${3%%:*}/${3#*:}"; }
kvorum() { "$PROGRAM" "$@"; }

install_package() {
  mkdir /etc/kvorum /var/lib/kvorum /var/lib/kvorum-backups
  install -m 640 "$PACKAGE/kvorum.toml" "$PACKAGE/backup.env" /etc/kvorum
}

systemctl() {
  local unit=${*: -1} arguments words pid
  [[ $unit != *.timer ]] || { [ -f "$PACKAGE/$unit" ]; return; }
  arguments=$(sed -n 's|^ExecStart=/usr/bin/kvorum ||p' "$PACKAGE/$unit.service")
  eval "$(sed -n 's/^\([A-Z_]*\)=\(.*\)/\1="\2"/p' /etc/kvorum/backup.env)"
  if [ "$unit" = kvorum-backup ]; then
    eval "env -i \"\$PROGRAM\" $arguments"
    return
  elif [ "$unit" = kvorum-backup-follow ]; then
    # As Restart=always does.
    eval "until env -i \"\$PROGRAM\" $arguments; do sleep 0.5; done" >>"$TOP/$HOST.backup-log" 2>&1 &
    return
  fi
  if [ "$1" = restart ]; then
    pid=$(cat "$TOP/$HOST.node-pid")
    kill "$pid"
    while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done
  fi
  read -ra words <<<"$arguments"
  (cd /var/lib/kvorum && exec env -i "$PROGRAM" "${words[@]}") >>"$TOP/$HOST.log" 2>&1 &
  echo $! >"$TOP/$HOST.node-pid"
}

# The indented lines of a printed step.
step() { sed -n "/^$1\. /,/^[^ ]/s/^    //p" "$TOP/printed"; }

# Gives this mount namespace an empty /var/lib, and an /etc in which the user is the group kvorum.
make_private() {
  mkdir "$TOP/etc-$HOST"
  mount --rbind /etc "$TOP/etc-$HOST"
  mount -t tmpfs none /etc
  mount -t tmpfs none /var/lib
  ln -s "$TOP/etc-$HOST"/* /etc
  rm -f /etc/group /etc/kvorum
  echo kvorum:x:0: >/etc/group
}

export -f sudo scp kvorum install_package systemctl make_private

# on HOST COMMANDS. A machine does not have the workstation's variables.
on() {
  HOST=$1 nsenter --target "$(cat "$TOP/$1.pid")" --net --mount \
    bash -euo pipefail -c "unset ${!KVORUM_CLI_*}; cd '$TOP/home-$1'; $2"
}

ip link add lan type bridge
ip address add 10.0.0.100/24 dev lan
ip link set lan up
for host in "${hosts[@]}"; do
  mkdir "home-$host"
  unshare --net --mount sh -c "echo \$\$ >$host.pid; exec sleep infinity" &
  until [ -s "$host.pid" ]; do sleep 0.01; done
  ip link add "to-$host" type veth peer name eth0 netns "$(cat "$host.pid")"
  ip link set "to-$host" master lan up
  on "$host" "ip link set lo up; ip address add $host/24 dev eth0; ip link set eth0 up; make_private"
done

mkdir workstation
cd workstation
# The trace must not mix with errors that a check captures.
exec {BASH_XTRACEFD}>&2
set -x
eval "$(cat ../setup)" >../printed
eval "$(step 1)"
for host in "${hosts[@]}"; do on "$host" "install_package; $(step 2)"; done
on 10.0.0.1 "$(step 3)"
eval "$(step 4)"
{ step 5; cat ../failover; } | /usr/bin/python3
# The tools pass over the dead node.
kvorum health
on "$(cat killed)" 'systemctl start kvorum'
for host in "${hosts[@]}"; do
  until kvorum health --ready -h "$host"; do sleep 0.1; done
done
on 10.0.0.1 'systemctl start kvorum-backup'
until grep -q 'stored the base' "$TOP/10.0.0.1.backup-log"; do sleep 0.1; done
eval "$(cat ../more)"
on 10.0.0.2 'source ../restart'
