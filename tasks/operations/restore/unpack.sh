# shellcheck shell=sh
# Creates the data directory $new from the snapshot $file, then removes the file; runs as the owner of $base.
# Arguments: options of `etcdutl snapshot restore`. Standard input: the directory's record, $size bytes.
# The new data directory gets its name only when it is complete and synced to disk. After a lost connection, an earlier
# attempt may still be running: each attempt uses its own directory, and the first to finish is used.
: "${base?}" "${new?}" "${file?}" "${etcdutl?}" "${record?}" "${size?}"

part=${file%/*}/$$
mkdir -p -- "${file%/*}"
head -c "$size" >"$part.json"
# shellcheck disable=SC2154 # the trap itself sets c
trap 'c=$?; rm -rf -- "$part" "$part.json"; rmdir -- "${file%/*}" 2>/dev/null || :; exit "$c"' EXIT
trap 'exit 143' HUP INT TERM PIPE
if [ ! -d "$new" ]; then
  rm -rf -- "$part"
  run_trusted "$etcdutl" snapshot restore "$file" --data-dir "$part" "$@" >/dev/null
  mv -- "$part.json" "$part/$record"
  chmod 0700 "$part"
  sync_trees "$part"
  mv -T -- "$part" "$new" || [ -d "$new/member" ]
fi
rm -f -- "$file"
sync_dirs "$base"
