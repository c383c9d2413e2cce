# shellcheck shell=sh
# Prints the free bytes in $parent. If there are at least $needed, creates a directory there, starts its watchdog (the
# script $watch), and prints the directory's path and the machine's architecture.
# Directories without a watchdog are from before a reboot, or their watchdog is just removing them.
: "${parent?}" "${needed?}" "${watch?}" "${patience?}"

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
: >"$place/beat"
nohup sh -c "$watch" drill-watch "$place" "$patience" </dev/null >/dev/null 2>&1 &
echo "$!" >"$place/watch"
echo "$place"
uname -m
