# shellcheck shell=sh
# Takes the lock $lock for the run $run, and holds it until the run releases it or sends no heartbeat for $lease
# seconds.
# Exit codes: 74 flock failed; 75 another run has the lock (its owner is printed); 98 this run has lost it.
# Reads one line before it takes the lock, then one for each heartbeat. With $again, it takes the lock only if no other
# run has written its id; "-" in its place means that this one was silent. Files are overwritten in place, which works
# on a full disk. Whoever waits for a lock that is released finds the file removed, and tries again with a new one.
: "${lock?}" "${run?}" "${owner?}" "${lease?}" "${again?}"

read -r _
require_root_path "${lock%/*}"
# After a network outage, the process of this run's previous connection has noticed nothing, and still holds the lock.
if [ "$again" ] && { read -r holder && read -r pid; } 2>/dev/null <"$lock" && [ "$holder" = "$owner" ]; then
  # The ID may have been reused. Any descriptor: a shell moves 9 while a command runs without it.
  for descriptor in "/proc/$pid/fd/"*; do
    if [ "$descriptor" -ef "$lock" ]; then kill -KILL "$pid" || :; fi
  done
fi
until [ "$lock" -ef /proc/self/fd/9 ]; do
  (umask 022; mkdir -p -- "${lock%/*}")
  exec 9<>"$lock"
  flock -w 1 9 || { [ $? -eq 1 ] || exit 74; head -n 1 -- "$lock"; exit 75; }
done
id=
read -r id 2>/dev/null <"$lock.run" || :
if [ "$again" ]; then
  [ "${id#?}" = "${run#?}" ] || exit 98
  printf '%s\n' "$run" 1<>"$lock.run"
fi
printf '%s\n%s\n' "$owner" "$$" 1<>"$lock"
echo "locked $run"
end=0
while [ "$end" = 0 ]; do
  # shellcheck disable=SC2016 # the inner shell expands it
  timeout "$lease" sh -c 'read -r word || exit 2; [ -z "$word" ]' 9>&- || end=$?
done
read -r id 2>/dev/null <"$lock.run" || :
case $end,$id in
  124,"$run") printf - 1<>"$lock.run" ;;
  1,"$run" | 1,)
    exec 8<>"$lock.run"
    flock 8
    : >"$lock.run"
    rm -f -- "$lock.run" "$lock"
    rmdir -- "${lock%/*}" 2>/dev/null || : ;;
esac
