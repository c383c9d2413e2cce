# shellcheck shell=sh
# Turns the snapshot $file into the data directory $new; runs as the owner of $base.
# Arguments: for each other file, its path in the directory, the number of its bytes on standard input, and its size, up
# to which it has zeros. Two of them are the patch: "new-pages" replaces the snapshot from $offset on, and "meta-pages"
# its start. Exit code 75: the snapshot is missing.
# The new data directory gets its name only when it is complete and synced to disk. After a lost connection, an earlier
# attempt may still be running: each attempt uses its own directory, and waits for one that has taken the snapshot.
: "${base?}" "${new?}" "${file?}" "${offset?}"

part=${file%/*}/$$
database=$part/member/snap/db
# shellcheck disable=SC2154 # the trap itself sets c
trap 'c=$?; rm -rf -- "$part"; rmdir -- "${file%/*}" 2>/dev/null || :; exit "$c"' EXIT
trap 'exit 143' HUP INT TERM PIPE
if [ ! -d "$new" ]; then
  rm -rf -- "$part"
  mkdir -p -- "$part/member/snap" "$part/member/wal"
  chmod 0700 "$part"
  while [ $# -gt 0 ]; do
    head -c "$2" >"$part/$1"
    [ "$(stat -c %s -- "$part/$1")" -eq "$2" ] || { echo "the input ended early" >&2; exit 74; }
    truncate -s "$3" -- "$part/$1"
    shift 3
  done
  exec 5<"${file%/*}"
  flock 5 2>/dev/null || :
fi
if [ ! -d "$new" ]; then
  [ -f "$file" ] || exit 75
  mv -T -- "$file" "$database"
  truncate -s "$offset" -- "$database"
  cat -- "$part/new-pages" >>"$database"
  dd if="$part/meta-pages" of="$database" conv=notrunc status=none
  rm -- "$part/new-pages" "$part/meta-pages"
  sync_trees "$part"
  mv -T -- "$part" "$new" || [ -d "$new/member" ]
fi
rm -f -- "$file"
sync_dirs "$base"
