# shellcheck shell=sh
# Defines `put DIRECTORY NAME SIZE MODE OWNER`, which writes the next SIZE bytes of standard input to a file.
# The temporary file has mode 0600 until its content is complete and its owner is set. A reader sees the old file
# or the new one, even after a power cut.

t=
# shellcheck disable=SC2154 # the trap itself sets c
trap 'c=$?; [ -z "$t" ] || rm -f -- "$t"; exit "$c"' EXIT
trap 'exit 143' HUP INT TERM PIPE
put() {
  if [ -d "$1/$2" ] && [ ! -L "$1/$2" ]; then echo "$1/$2 is a directory" >&2; exit 73; fi
  [ -d "$1" ] || (umask 022; mkdir -p -- "$1")
  for old in "$1/.$2.etcd-flows-"????????; do [ ! -e "$old" ] || rm -f -- "$old"; done
  t=$(mktemp -- "$1/.$2.etcd-flows-XXXXXXXX")
  head -c "$3" >"$t"
  if [ "$(stat -c %s -- "$t")" -ne "$3" ]; then echo "the input ended inside $1/$2" >&2; exit 74; fi
  ! is_root || chown -- "$5" "$t"
  chmod -- "$4" "$t"
  rename_durably "$t" "$1/$2"
  t=
}
