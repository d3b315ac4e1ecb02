#!/usr/bin/env bash
# A Debian package of Kvorum, with its systemd units and settings, and an archive for other systems.
#
#   scripts/package.sh                     builds for this machine's architecture, which takes minutes
#   scripts/package.sh --arch NAME         builds for amd64, arm64 or all, on either kind of machine
#   scripts/package.sh --binary FILE       packs this one, for amd64 or arm64: what it was built for
#   scripts/package.sh --output DIR        puts the files there, not into target/package
#
# The program is linked against glibc 2.17, whatever this machine has, by Zig's C compiler. The
# script installs that under target/ with pip. It names anything else that is missing before it builds.
#
# The last lines printed are the paths of each archive and package. What goes into them is in scripts/package.
set -euo pipefail
umask 022
here=$PWD
cd "$(dirname "$0")/.."

# The oldest that Rust supports. It stays a shared library, so that the system's name resolution and
# security updates apply, and no code under the LGPL is shipped.
OLDEST_GLIBC=2.17

fail() { echo "package.sh: $*" >&2; exit 1; }
usage() { sed -n '2,12s/^# \{0,1\}//p' "$0"; exit "$1"; }
has() { command -v "$1" >/dev/null; }

target_dir=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target_dir/package-tools
declare -A architecture_of=([x86_64]=amd64 [aarch64]=arm64)

binary='' output=$PWD/target/package machines=()
while [[ $# -gt 0 ]]; do
  case $1 in
    --binary | --output)
      [[ -n ${2-} ]] || fail "$1 needs a path"
      path=$2
      [[ $path == /* ]] || path=$here/$path
      if [[ $1 == --binary ]]; then binary=$path; else output=$path; fi ;;
    --arch)
      case ${2-} in
        amd64 | x86_64 | x86-64) machines=(x86_64) ;;
        arm64 | aarch64) machines=(aarch64) ;;
        all) machines=(x86_64 aarch64) ;;
        *) fail '--arch needs amd64, arm64 or all' ;;
      esac ;;
    --help) usage 0 ;;
    *) usage 2 ;;
  esac
  shift 2
done

# Fails with a list of all that is missing to build for `machines`.
check_build_tools() {
  local machine target missing=()
  has make || missing+=('make: apt install make')
  has cc || missing+=('a C compiler: apt install gcc')
  python3 -c 'import ensurepip' 2>/dev/null || missing+=("Python's venv: apt install python3-venv")
  for machine in "${machines[@]}"; do
    target=$machine-unknown-linux-gnu
    [[ -d $(rustc --print target-libdir --target "$target") ]] \
      || missing+=("Rust's library for $machine: rustup target add $target")
    has "$machine-linux-gnu-strip" || missing+=("strip for $machine: apt install binutils-${machine/_/-}-linux-gnu")
    [[ $machine == "$(uname -m)" ]] || { has "qemu-$machine" && [[ -d /usr/$machine-linux-gnu/lib ]]; } \
      || missing+=("an emulator, to run the program: apt install qemu-user libc6-${architecture_of[$machine]}-cross")
  done
  [[ ${#missing[@]} == 0 ]] || fail "nothing was built, because this is missing:$(printf '\n  %s' "${missing[@]}")"
}

install_zig() {
  local wanted=scripts/package/build-requirements.txt
  cmp -s "$wanted" "$tools/installed.txt" && return
  python3 -m venv --clear "$tools"
  "$tools/bin/pip" install --quiet --disable-pip-version-check -r "$wanted" \
    || fail "pip cannot install $wanted. Without it: cargo build --release, then --binary FILE"
  cp "$wanted" "$tools/installed.txt"
}

# The newest version of the C library that a program asks for is the oldest that it starts on.
glibc_of() { grep -aoE 'GLIBC_2\.[0-9]+' "$1" | sort -uV | tail -n 1 | cut -d _ -f 2; }

# Sets $binary to a new build for $machine.
build() {
  local target=$machine-unknown-linux-gnu needed
  # Zig would strip the function names too, which a backtrace needs.
  PATH=$tools/bin:$PATH cargo-zigbuild rustc --release --locked -p kvorum --bin kvorum \
    --target "$target.$OLDEST_GLIBC" -- -C strip=none
  binary=$target_dir/$target/release/kvorum
  needed=$(glibc_of "$binary")
  dpkg --compare-versions "$needed" le "$OLDEST_GLIBC" || fail "$binary needs glibc $needed, not $OLDEST_GLIBC"
}

put() { install -D --mode="$1" "$2" "$root/$3"; } # mode, file, where

run_program() {
  local emulator=()
  [[ $machine == "$(uname -m)" ]] || emulator=("qemu-$machine" -L "/usr/$machine-linux-gnu")
  "${emulator[@]}" "$root/usr/bin/kvorum" "$@"
}

generate() { run_program generate "${@:2}" >"$work/text"; put 644 "$work/text" "usr/share/$1"; }

put_completions_and_manual_pages() {
  local name
  generate bash-completion/completions/kvorum bash
  generate zsh/vendor-completions/_kvorum zsh
  generate fish/vendor_completions.d/kvorum.fish fish
  generate man/man1/kvorum.1 man
  for name in $(sed -n 's/^kvorum\\-\(.*\)(1)$/\1/p' "$root/usr/share/man/man1/kvorum.1" | tr -d '\\'); do
    generate "man/man1/kvorum-$name.1" man "$name"
  done
  gzip -9n "$root"/usr/share/man/man1/*.1
}

# Fills $root with the files that the package installs.
put_files() {
  local file
  put 755 "$binary" usr/bin/kvorum
  # Line tables can be three quarters of it.
  if grep -qaF .debug_line "$binary"; then
    "$machine-linux-gnu-strip" --strip-debug "$root/usr/bin/kvorum" 2>/dev/null \
      || echo "package.sh: without $machine-linux-gnu-strip, any line tables stay in the program"
  fi
  for file in kvorum.service kvorum-backup.service kvorum-backup.timer kvorum-backup-follow.service; do
    put 644 "scripts/package/$file" "usr/lib/systemd/system/$file"
  done
  put 600 scripts/package/backup.env etc/kvorum/backup.env
  chmod 750 "$root/etc/kvorum"
  for file in kvorum.toml prometheus-alerts.yml grafana-dashboard.json; do
    put 644 "scripts/package/$file" "usr/share/kvorum/$file"
  done
  scripts/package/manual.py "$root/usr/share/doc/kvorum"
  scripts/package/notices.py "$machine-unknown-linux-gnu" >"$root/usr/share/doc/kvorum/copyright"
  if run_program --version >/dev/null; then
    put_completions_and_manual_pages
  else
    $is_prebuilt || fail "$binary does not start"
    echo 'package.sh: this machine cannot run the program, so completions and manual pages are left out'
  fi
}

write_archive() {
  local name=kvorum-$version-linux-$machine
  cp -r "$root/usr/share/doc/kvorum" "$work/$name"
  cp "$root/usr/bin/kvorum" "$work/$name"
  # These are to be filled with secrets, so they get the modes of the installed files.
  chmod 640 "$work/$name/deploy/kvorum.toml"
  chmod 600 "$work/$name/deploy/backup.env"
  tar --create --gzip --owner=0 --group=0 --numeric-owner -C "$work" -f "$output/$name.tar.gz" "$name"
  written+=("$output/$name.tar.gz")
}

write_package() {
  local script glibc depends=adduser architecture=${architecture_of[$machine]}
  glibc=$(glibc_of "$binary") || fail "$binary does not use Debian's C library"
  depends+=", libc6 (>= $glibc)"
  if grep -qaF libgcc_s.so "$binary"; then depends+=', libgcc-s1 | libgcc1'; fi
  mkdir "$root/DEBIAN"
  for script in postinst prerm postrm; do put 755 "scripts/package/$script" "DEBIAN/$script"; done
  (cd "$root" && find etc -type f -printf '/%p\n') >"$root/DEBIAN/conffiles"
  (cd "$root" && find usr -type f -exec md5sum {} +) >"$root/DEBIAN/md5sums"
  cat >"$root/DEBIAN/control" <<END
Package: kvorum
Version: $version
Architecture: $architecture
Maintainer: The Kvorum developers <kvorum@localhost>
Installed-Size: $(du -sk --exclude=DEBIAN "$root" | cut -f 1)
Depends: $depends
Recommends: ca-certificates
Section: database
Priority: optional
Description: replicated key-value store that speaks the Redis protocol
 Every node serves every key. A key has N copies; one chooses how many of them a
 read asks and how many must hold a write before it is acknowledged. Redis
 clients use it as they are.
END
  local package=$output/kvorum_${version}_$architecture.deb
  # Ubuntu's default is zstd, which dpkg reads only from Debian 12 on.
  dpkg-deb --root-owner-group -Zxz --build "$root" "$package" >/dev/null
  written+=("$package")
}

pack() {
  root=$work/$machine
  put_files
  write_archive
  write_package
}

has dpkg-deb || fail 'dpkg-deb is missing: this needs Debian, Ubuntu or a system based on them'
has cargo || fail 'cargo is missing (https://rustup.rs)'
has python3 || fail 'python3 is missing: apt install python3'
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml | head -n 1)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$output"
written=()

if [[ -n $binary ]]; then
  is_prebuilt=true
  [[ ${#machines[@]} == 0 ]] || fail '--binary takes the architecture from the file: leave out --arch'
  [[ -f $binary ]] || fail "there is no file $binary"
  [[ $(head -c 4 "$binary") == $'\x7fELF' ]] || fail "$binary is no Linux program"
  case $(od -An -tu2 -j18 -N2 "$binary" | tr -d ' ') in
    62) machine=x86_64 ;;
    183) machine=aarch64 ;;
    *) fail "$binary is neither for amd64 nor for arm64" ;;
  esac
  pack
else
  is_prebuilt=false
  [[ ${#machines[@]} -gt 0 ]] || machines=("$(uname -m)")
  [[ -n ${architecture_of[${machines[0]}]-} ]] || fail "there is no package for ${machines[0]}: pass --arch"
  check_build_tools
  install_zig
  for machine in "${machines[@]}"; do build; pack; done
fi
printf '%s\n' "${written[@]}"
