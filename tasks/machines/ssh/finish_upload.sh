# shellcheck shell=sh
# Verifies and syncs the temporary file $p, and renames it to $f; needs the function sum_of.
# Unless it has $size bytes and the SHA-256 $sum, prints "damaged", and removes it.
: "${d?}" "${p?}" "${f?}" "${size?}" "${sum?}"

discard() { rm -f -- "$p"; echo damaged; exit 0; }

[ -f "$p" ] || if [ -f "$f" ]; then p=$f; elif [ "$size" -eq 0 ]; then : >"$p"; else discard; fi
# An attempt whose connection broke may still have the file open, and write its last bytes minutes later. By then, the
# file may be etcd's database. So that attempt is left with the file, and a copy is used; without ample space for one,
# this waits until the attempt has timed out.
exec 4<"$p"
if ! flock -xn 4 2>/dev/null; then
  if [ "$(df --output=avail -B1 -- "$d" | tail -n 1)" -gt $((2 * size)) ]; then
    trap 'rm -f -- "$p.$$"' EXIT
    cp -- "$p" "$p.$$"
    mv -f -T -- "$p.$$" "$p"
    exec 4<"$p"
    flock -xn 4 2>/dev/null || :
  else
    flock -x 4
    [ -f "$p" ] || p=$f  # the other attempt has finished it
  fi
fi

sync_trees "$p" & syncing=$!
if [ "$(stat -c %s -- "$p")" != "$size" ] || [ "$(sum_of "$p")" != "$sum" ]; then discard; fi
wait "$syncing"
[ "$p" = "$f" ] || mv -f -T -- "$p" "$f"
