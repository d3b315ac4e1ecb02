#!/usr/bin/env bash
# Makes the machines 10.0.0.1 to 10.0.0.3, each with its own network, /etc and /var/lib, and runs the
# scripts of the working directory: on the workstation, which is this namespace, or on each machine.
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

apt() {
  mkdir /etc/kvorum /var/lib/kvorum
  install -m 640 "$PACKAGE/kvorum.toml" /etc/kvorum
}

systemctl() {
  local words pid
  if [ "$1" = restart ]; then
    pid=$(cat /var/lib/pid)
    kill "$pid"
    while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done
  fi
  read -ra words < <(sed -n 's|^ExecStart=/usr/bin/kvorum ||p' "$PACKAGE/kvorum.service")
  (cd /var/lib/kvorum && exec env -i "$PROGRAM" "${words[@]}") >>"$TOP/$HOST.log" 2>&1 &
  echo $! >/var/lib/pid
}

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

export -f sudo scp kvorum apt systemctl make_private

# on HOST COMMANDS
on() {
  HOST=$1 nsenter --target "$(cat "$TOP/$1.pid")" --net --mount \
    bash -euo pipefail -c "cd '$TOP/home-$1'; $2"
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
bash -euxo pipefail ../certificates
for host in "${hosts[@]}"; do on "$host" 'set -x; source ../node'; done
bash -euxo pipefail ../users
on 10.0.0.2 'set -x; source ../restart'
