# shellcheck shell=sh
# Prints a snapshot of the member, or as much of it as arrives. Needs the function run_etcdctl.
# etcdctl writes only to NAME.part; through this link, that is the standard output. It then fails to sync a pipe, so its
# exit code says nothing.
: "${records?}" "${place?}"

require_root_path "$records"
trap 'rm -rf -- "$place" || :' EXIT
trap 'exit 1' HUP PIPE TERM
run_etcdctl endpoint status >/dev/null || exit 1 # the save would wait for a member that is down
mkdir -p -- "$place"
ln -s /proc/self/fd/3 "$place/snapshot.db.part"
run_etcdctl --command-timeout=24h snapshot save "$place/snapshot.db" 3>&1 >/dev/null || :
