# shellcheck shell=sh
# Installs the tarball on standard input as the directory $home in $top. Arguments: the programs in it. actions.py
# explains the exit codes.
# Unpacked in a temporary directory and then renamed, so that an installed release is always complete.
: "${top?}" "${home?}" "${size?}" "${need?}" "${sum?}" "${strip?}" "${receipt?}"

exec 2>&1
umask 022
require_root_path "$top" && mkdir -p -- "$top" || exit 41
rm -rf -- "$top"/.etcd-flows-??????????
stage=$(mktemp -d -- "$top/.etcd-flows-XXXXXXXXXX") || exit 41
# shellcheck disable=SC2154 # the trap itself sets c
trap 'c=$?; rm -rf -- "$stage"; exit "$c"' EXIT
trap 'exit 143' HUP INT TERM
free=$(df --output=avail -B1 -- "$stage" | tail -n 1)
if [ "$free" -lt "$need" ]; then echo "$free bytes are free, $need are needed"; exit 42; fi
cd -- "$stage" || exit
head -c "$size" >.tarball || exit 43
printf '%s  .tarball\n' "$sum" | sha256sum -c --quiet - || exit 44
tar -xzf .tarball --no-same-owner --strip-components="$strip" || exit 43
rm -f -- .tarball
chmod -R u=rwX,go=rX .
chmod 0755 -- "$@"
printf '%s\n' "$receipt" >release.json || exit 45
sync -f -- "$stage" || exit 45 # Grafana has too many files to sync each
rm -rf -- "$home"
mv -T -- "$stage" "$home"
sync_dirs "$top"
