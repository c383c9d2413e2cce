# shellcheck shell=sh
# Runs before each command of a run that has locked the host: makes sure that the run $run still has the lock $lock, and
# keeps descriptor 8 locked, so that the next run waits for the command. Exit code 98: the lock is lost.
# If the holding process has ended for lack of heartbeats, waits until this run has started another one.
: "${lock?}" "${run?}" "${lock_lost_message?}"

id='' tries=0
until [ -e "$lock.run" ] && exec 8<"$lock.run" && flock -s 8 && read -r id <&8 && [ "$id" = "$run" ]; do
  exec 8<&-
  if [ "$id" != "-${run#?}" ] || [ "$tries" = 150 ]; then
    echo "$lock_lost_message" >&2
    exit 98
  fi
  tries=$((tries + 1))
  sleep 0.2
done
trap : TERM
