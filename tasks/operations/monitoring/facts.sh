# shellcheck shell=sh
# Functions that print the facts of a monitoring host, in the format of tasks/machines/hosts/observe.sh; they change nothing.
# Needs the function started_from. facts.py appends the calls.

look_unit() {
  states=$(systemctl show -p LoadState -p ActiveState -p UnitFileState -p MainPID -p FragmentPath -- "$1") || return 0
  pid=$(systemctl show -p MainPID -- "$1")
  started=$(started_from "${pid#MainPID=}")
  program=$(readlink "/proc/${pid#MainPID=}/exe" 2>/dev/null) || program=
  printf 'unit\t%s\t%s\t%s\t%s\n' "$1" "$(printf %s "$states" | base64 -w0)" "$started" \
    "$(printf %s "$program" | base64 -w0)"
}
look_account() {
  if id -u -- "$1" >/dev/null 2>&1 && getent group "$1" >/dev/null 2>&1; then printf 'account\t%s\n' "$1"; fi
}
look_below() {
  for entry in "$1"/* "$1"/.[!.]*; do
    if [ ! -e "$entry" ] && [ ! -L "$entry" ]; then continue; fi
    printf 'below\t%s\n' "$(printf %s "$entry" | base64 -w0)"
  done
}
look_parts() {
  for entry in "$1"/etcd-*.json; do
    [ -f "$entry" ] || continue
    printf 'part\t%s\t%s\n' "$(printf %s "$entry" | base64 -w0)" "$(base64 -w0 <"$entry")"
  done
}
