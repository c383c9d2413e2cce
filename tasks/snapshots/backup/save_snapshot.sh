# shellcheck shell=sh
# Saves a snapshot in the directory $place. Prints, separated by "----": the number of keys (with a quorum), status,
# hash (if $with_hash is not empty), member list, status, and the size in bytes. Exit code 73: less than $needed bytes
# are free. Needs the function run_etcdctl.
# The second status is read after the first bytes, so its revision is the upper bound of the snapshot's. Only the
# timeout of the whole command limits the save.
: "${records?}" "${place?}" "${needed?}" "${stale?}" "${with_hash?}"

require_root_path "$records"
now=$(date +%s)
for old in "$records"/capture-*; do
  [ -d "$old" ] || continue
  modified=$(stat -c %Y -- "$old" "$old"/* 2>/dev/null | sort -n | tail -n 1)
  [ "$((now - modified))" -lt "$stale" ] || rm -rf -- "$old"
done
mkdir -p -- "$place"
free=$(df --output=avail -B1 -- "$place" | tail -n 1)
if [ "$free" -lt "$needed" ]; then echo "$free" >&2; exit 73; fi
{ run_etcdctl get '' --prefix --count-only -w fields 2>/dev/null || :; } | sed -n 's/^"Count" : //p'
echo ----
run_etcdctl endpoint status -w json || exit 1
echo ----
if [ -n "$with_hash" ] && hash=$(run_etcdctl --command-timeout=120s endpoint hashkv -w json); then
  echo "$hash"
else
  echo
fi
echo ----
run_etcdctl member list -w json || echo
echo ----
run_etcdctl --command-timeout=24h snapshot save "$place/snapshot.db" >"$place/output" 2>&1 & saving=$!
while kill -0 "$saving" 2>/dev/null && [ ! -s "$place/snapshot.db.part" ]; do sleep 0.05; done
run_etcdctl endpoint status -w json || echo
wait "$saving" || { cat "$place/output" >&2; exit 1; }
echo ----
stat -c %s -- "$place/snapshot.db"
