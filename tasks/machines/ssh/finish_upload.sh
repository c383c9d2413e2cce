# shellcheck shell=sh
# Verifies and syncs the temporary file $p of $size bytes, and renames it to $f; needs the functions sum and sum_of.
# Arguments: offset, size and SHA-256 of each block that is not verified yet.
# If one differs, prints "damaged", and removes the file.
: "${p?}" "${f?}" "${size?}"

discard() { rm -f -- "$p"; echo damaged; exit 0; }

[ -f "$p" ] || if [ -f "$f" ]; then p=$f; elif [ "$size" -eq 0 ]; then : >"$p"; fi
# An attempt whose connection broke may still have the file open, and write its last bytes minutes later. By then, the
# file may be etcd's database. So that attempt is left with the file, and a copy is used.
exec 4<"$p"
if ! flock -xn 4 2>/dev/null; then
  cp -- "$p" "$p.$$"
  mv -f -T -- "$p.$$" "$p"
  exec 4<"$p"
  flock -xn 4 2>/dev/null || :
fi
[ "$(stat -c %s -- "$p")" -eq "$size" ] || discard

sync_trees "$p" & syncing=$!
while [ $# -gt 0 ]; do
  if [ "$2" -eq "$size" ]; then
    actual=$(sum_of "$p")
  else
    actual=$(dd if="$p" bs=1M skip="$1" count="$2" iflag=skip_bytes,count_bytes status=none | sum)
  fi
  [ "${actual%% *}" = "$3" ] || discard
  shift 3
done
wait "$syncing"
[ "$p" = "$f" ] || mv -f -T -- "$p" "$f"
