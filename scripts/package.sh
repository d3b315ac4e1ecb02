#!/usr/bin/env bash
# A Debian package of Kvorum, with its systemd units and settings, and an archive for other systems.
#
#   scripts/package.sh                     builds the program for release first, which takes minutes
#   scripts/package.sh --binary FILE       packs this one, for amd64 or arm64: what it was built for
#   scripts/package.sh --output DIR        puts both there, not into target/package
#
# The last two lines printed are the paths of archive and package. What goes into them is in scripts/package.
set -euo pipefail
here=$PWD
cd "$(dirname "$0")/.."

fail() { echo "package.sh: $*" >&2; exit 1; }

binary='' output=$PWD/target/package
while [[ $# -gt 0 ]]; do
  case $1 in
    --binary | --output)
      [[ -n ${2-} ]] || fail "$1 needs a path"
      path=$2
      [[ $path == /* ]] || path=$here/$path
      if [[ $1 == --binary ]]; then binary=$path; else output=$path; fi
      shift 2 ;;
    *) sed -n '2,8s/^# \{0,1\}//p' "$0"; [[ $1 == --help ]] && exit 0 || exit 2 ;;
  esac
done

command -v dpkg-deb >/dev/null || fail 'dpkg-deb is missing: this needs Debian, Ubuntu or their kin'
command -v cargo >/dev/null || fail 'cargo is missing (https://rustup.rs)'
command -v python3 >/dev/null || fail 'python3 is missing'
if [[ -z $binary ]]; then
  cargo build --release --locked --bin kvorum
  binary=${CARGO_TARGET_DIR:-target}/release/kvorum
fi
[[ -f $binary ]] || fail "there is no file $binary"
[[ $(head -c 4 "$binary") == $'\x7fELF' ]] || fail "$binary is no Linux program"
case $(od -An -tu2 -j18 -N2 "$binary" | tr -d ' ') in
  62) architecture=amd64 machine=x86_64 ;;
  183) architecture=arm64 machine=aarch64 ;;
  *) fail "$binary is neither for amd64 nor for arm64" ;;
esac
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml | head -n 1)
# The newest function of the C library that the program asks for tells how old that may be.
libc=$(grep -aoE 'GLIBC_2\.[0-9]+' "$binary" | sort -uV | tail -n 1)
[[ -n $libc ]] || fail "$binary does not use Debian's C library"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
put() { install -D --mode="$1" "$2" "$root/$3"; } # mode, file, where

put 755 "$binary" usr/bin/kvorum
# Line tables are three quarters of it. The tools of this machine may not know a program for another one.
strip --strip-debug "$root/usr/bin/kvorum" 2>/dev/null || echo 'package.sh: line tables stay in the program'
for unit in kvorum.service kvorum-backup.service kvorum-backup.timer; do
  put 644 "scripts/package/$unit" "usr/lib/systemd/system/$unit"
done
put 640 scripts/package/kvorum.toml etc/kvorum/kvorum.toml
put 600 scripts/package/backup.env etc/kvorum/backup.env
chmod 750 "$root/etc/kvorum"
for file in prometheus-alerts.yml grafana-dashboard.json; do
  put 644 "scripts/package/$file" "usr/share/kvorum/$file"
done
scripts/package/notices.py "$machine-unknown-linux-gnu" >"$work/copyright"
put 644 "$work/copyright" usr/share/doc/kvorum/copyright
for page in README.md CHANGELOG.md LICENSE docs/*.md docs/*.png docs/*/*.md; do
  put 644 "$page" "usr/share/doc/kvorum/$page"
done

generate() { "$root/usr/bin/kvorum" generate "${@:2}" >"$work/text" && put 644 "$work/text" "usr/share/$1"; }
if "$root/usr/bin/kvorum" --version >/dev/null 2>&1; then
  generate bash-completion/completions/kvorum bash
  generate zsh/vendor-completions/_kvorum zsh
  generate fish/vendor_completions.d/kvorum.fish fish
  generate man/man1/kvorum.1 man
  for name in $(sed -n 's/^kvorum\\-\(.*\)(1)$/\1/p' "$root/usr/share/man/man1/kvorum.1" | tr -d '\\'); do
    generate "man/man1/kvorum-$name.1" man "$name"
  done
  gzip -9n "$root"/usr/share/man/man1/*.1
else
  echo 'package.sh: this machine cannot run the program, so completions and manual pages are left out'
fi

mkdir "$root/DEBIAN"
for script in postinst prerm postrm; do put 755 "scripts/package/$script" "DEBIAN/$script"; done
printf '%s\n' /etc/kvorum/kvorum.toml /etc/kvorum/backup.env >"$root/DEBIAN/conffiles"
(cd "$root" && find usr -type f -exec md5sum {} +) >"$root/DEBIAN/md5sums"
cat >"$root/DEBIAN/control" <<END
Package: kvorum
Version: $version
Architecture: $architecture
Maintainer: The Kvorum developers <kvorum@localhost>
Installed-Size: $(du -sk --exclude=DEBIAN "$root" | cut -f 1)
Depends: adduser, libc6 (>= ${libc#GLIBC_}), libgcc-s1
Recommends: ca-certificates
Section: database
Priority: optional
Description: key-value store without a leader that speaks the Redis protocol
 Every node serves every key. A key has N copies; one chooses how many of them a
 read asks and how many must hold a write before it is acknowledged. Redis
 clients use it as they are.
END

mkdir -p "$output"
name=kvorum-$version-linux-$machine
cp -r "$root/usr/share/doc/kvorum" "$work/$name"
cp "$root/usr/bin/kvorum" "$work/$name"
mkdir "$work/$name/deploy"
cp "$root"/etc/kvorum/* "$root"/usr/lib/systemd/system/* "$root"/usr/share/kvorum/* "$work/$name/deploy"
tar --create --gzip --owner=0 --group=0 --numeric-owner -C "$work" -f "$output/$name.tar.gz" "$name"
echo "$output/$name.tar.gz"
package=$output/kvorum_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$package" >/dev/null
echo "$package"
