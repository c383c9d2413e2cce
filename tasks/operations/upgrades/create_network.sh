# shellcheck shell=sh
# Creates the network of a sandbox cluster in the directory $place. Arguments: the members' addresses. $names: more
# lines for /etc/hosts.
# The loopback device of a new network namespace gets the members' addresses. The kernel ends all processes in it when
# the first one ends, which ends with `unshare`.
: "${place?}" "${names?}"

echo "127.0.0.1 localhost
$names" >"$place/hosts"
# shellcheck disable=SC2016 # the shell in the namespace expands it
init='mount --bind "$0/hosts" /etc/hosts
ip link set lo up
for address; do ip address replace "$address" dev lo; done
: >"$0/up"
while :; do sleep 5; done'
set -- --net --mount --pid --fork --kill-child --mount-proc sh -euc "$init" "$place/" "$@"
[ "$(id -u)" -eq 0 ] || set -- --map-root-user "$@"
nohup unshare "$@" </dev/null >"$place/network" 2>&1 &
echo "$!" >"$place/pid"
until [ -e "$place/up" ]; do
  kill -0 "$!" 2>/dev/null || { cat "$place/network" >&2; exit 1; }
  sleep 0.05
done
