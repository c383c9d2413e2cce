# shellcheck shell=sh
# Saves a snapshot in a file without a name, on the disk of $records. Prints the member's status, "----", and what
# hold_unnamed_file prints. Exit code 73: less than $needed bytes are free. Needs the functions run_etcdctl and
# hold_unnamed_file.
# The status is read after the first bytes, so its revision is the upper bound of the snapshot's. Only the timeout of
# the whole command limits the save.
: "${records?}" "${place?}" "${needed?}" "${stale?}"

require_root_path "$records"
# Release 0.1.0 has left snapshots in these directories if it was killed.
now=$(date +%s)
for old in "$records"/capture-*; do
  [ -d "$old" ] || continue
  modified=$(stat -c %Y -- "$old" "$old"/* 2>/dev/null | sort -n | tail -n 1)
  [ "$((now - modified))" -lt "$stale" ] || rm -rf -- "$old"
done
trap 'rm -rf -- "$place" || :' EXIT
trap 'exit 1' HUP PIPE TERM
mkdir -p -- "$place"
free=$(df --output=avail -B1 -- "$place" | tail -n 1)
if [ "$free" -lt "$needed" ]; then echo "$free" >&2; exit 73; fi
run_etcdctl endpoint status >/dev/null || exit 1 # the save would wait for a member that is down

# etcdctl writes to NAME.part, and renames that at the end. Through this link, the data never gets a name.
: >"$place/unnamed"
exec 3<"$place/unnamed"
rm -- "$place/unnamed"
ln -s /proc/self/fd/3 "$place/snapshot.db.part"
run_etcdctl --command-timeout=24h snapshot save "$place/snapshot.db" >"$place/output" 2>&1 & saving=$!
while kill -0 "$saving" 2>/dev/null && [ ! -s /proc/self/fd/3 ]; do sleep 0.05; done
status=$(run_etcdctl endpoint status -w json) || :
wait "$saving" || { cat "$place/output" >&2; exit 1; }
printf '%s\n----\n' "$status"
hold_unnamed_file
