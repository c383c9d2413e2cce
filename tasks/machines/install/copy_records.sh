# shellcheck shell=sh
# Before a host gets its first state file: root keeps a copy, in $copies, of each record in the data directories in
# $base. After a reinstallation, they have counted without one so far.
: "${base?}" "${copies?}"

for record in "$base/timeline.json" "$base"/*/timeline.json "$base"/*/prepared.json; do
  [ -f "$record" ] || continue
  require_root_path "$copies"
  (umask 022; mkdir -p -- "$copies")
  read_file "$record" count=65536 >"$copies/.new" 2>/dev/null || :
  checksum=$(sha256sum <"$copies/.new")
  rename_durably "$copies/.new" "$copies/${checksum%% *}.json"
done
