# shellcheck shell=sh
# Fails if the state file or a running etcd uses one of the data directories in $@. Needs the function status.
: "${state_file?}"

find_running_data_dir() {
  # shellcheck disable=SC2046 # three words: state, process, restarts
  set -- $(status)
  [ "$2" = 0 ] || running=$(tr '\000' '\n' <"/proc/$2/environ" 2>/dev/null | sed -n s/^ETCD_DATA_DIR=//p) || :
}
find_running_data_dir
# shellcheck source=/dev/null
next=$(set +eu; . "$state_file" >/dev/null 2>&1; printf %s "$ETCD_DATA_DIR")
for path; do
  for used in "${running-}" "$next"; do
    [ -n "$used" ] || continue
    case $path in "$used" | "$used/member") echo "$path is in use" >&2; exit 1 ;; esac
  done
done
