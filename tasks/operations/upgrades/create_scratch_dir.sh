# shellcheck shell=sh
# Prints the free bytes in $parent. If there are at least $needed, creates a directory there, starts its watchdog (the
# script $watch), and prints the directory's path, the machine's architecture, and "root" if this is root, and may
# use the ID $unprivileged: in a container without capabilities, it may not.
# Directories without a watchdog are from before a reboot, or their watchdog is just removing them.
: "${parent?}" "${needed?}" "${watch?}" "${patience?}" "${unprivileged?}"

mkdir -p -- "$parent"
for old in "$parent"/etcd-flows-drill-*; do
  # shellcheck disable=SC3067 # dash, bash and BusyBox have -O
  [ -d "$old" ] && [ -O "$old" ] || continue
  if ! tr '\0' ' ' 2>/dev/null <"/proc/$(cat "$old/watch" 2>/dev/null)/cmdline" | grep -q "drill-watch $old "; then
    rm -rf -- "$old"
  fi
done
free=$(df --output=avail -B1 -- "$parent" | tail -n 1)
echo "$free"
[ "$free" -ge "$needed" ] || exit 0
place=$(mktemp -d -- "$parent/etcd-flows-drill-XXXXXXXXXX")
require_root_path "$place" || { rmdir -- "$place"; exit 1; } # otherwise another user could swap it
: >"$place/beat"
nohup sh -c "$watch" drill-watch "$place" "$patience" </dev/null >/dev/null 2>&1 &
echo "$!" >"$place/watch"
echo "$place"
uname -m
if [ "$(id -u)" -eq 0 ] && chgrp "$unprivileged" "$place" 2>/dev/null; then echo root; else echo user; fi
