# shellcheck shell=sh
# Installs a release from the tarball on standard input; runs after versions.sh. Arguments: the programs' paths in the
# tarball. install.py explains the exit codes.
# Versions other than the current and the new one are removed. The new programs are created next to their destination,
# so that one rename replaces each; a running etcd keeps the file that it was started from.
# The worker has verified the tarball's checksum; SSH and gzip detect damage in transfer.
: "${dir?}" "${version?}" "${size?}" "${need?}" "${receipt?}" "${launcher?}"

now=$(readlink etcd) || now=
for entry in .etcd-flows-* etcd-v*; do [ "$entry" = "${now%/etcd}" ] || rm -rf -- "$entry"; done
keep
stage=$(mktemp -d -- "$dir/.etcd-flows-XXXXXXXXXX") || exit 41
# shellcheck disable=SC2154 # the trap itself sets c
trap 'c=$?; rm -rf -- "$stage"; exit "$c"' EXIT
trap 'exit 143' HUP INT TERM
free=$(df --output=avail -B1 -- "$stage" | tail -n 1)
if [ "$free" -lt "$need" ]; then echo "$free bytes are free, $need are needed"; exit 42; fi
head -c "$size" | tar -xzf - --no-same-owner -C "$stage" -- "$@" || exit 43
cd -- "$stage" || exit
for member; do [ -f "${member##*/}" ] || mv -- "$member" .; done
chmod 0755 etcd etcdctl etcdutl
[ "$(id -u)" -ne 0 ] || chown 0:0 etcd etcdctl etcdutl
# Through a descriptor: the user of $launcher can't enter this directory.
runs=$($launcher /proc/self/fd/7 --version 7<etcd | head -n 1) || true
[ "$runs" = "etcd Version: $version" ] || { echo "etcd --version printed: $runs"; exit 46; }
printf '%s\n' "$receipt" >release.json || exit 45
into=$dir/etcd-v$version
require_root_path "$into" && mkdir -p -- "$into" || exit 41
for name in etcdutl etcdctl etcd release.json; do rename_durably "$stage/$name" "$into/$name" || exit 45; done
cd -- "$dir" || exit
rm -rf -- "$stage"
sync_dirs "$dir" || exit 45
