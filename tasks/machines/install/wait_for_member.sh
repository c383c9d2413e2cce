# shellcheck shell=sh
# Waits until `is_ready STATE` succeeds, which can also use the member's process, $pid (0 for none). Needs the functions
# work, status, report and is_ready.
# Exit codes: 71 the member does not stay up; 72 time is up; 73 time is up, but the member is still loading its data.
# systemd restarts a unit that fails (Restart=on-failure), so the state "failed" is rarely visible for long. Several
# restarts without becoming ready show that waiting is useless. Each turn writes a newline to stderr, which ends the
# script (SIGPIPE) if the connection is gone: the next run does not have to wait for the script of a killed one.
: "${centiseconds?}" "${max_restarts?}" "${min_work?}" "${log_separator?}"

now() { read -r up _ </proc/uptime; echo "${up%.*}${up#*.}"; }
fail() { echo "$log_separator" >&2; report >&2; exit "$1"; }
end=$(( $(now) + centiseconds )) pid=0 before=0 others=0 turns=0
while :; do
  echo >&2
  # shellcheck disable=SC2046 # three words: state, process, restarts
  set -- $(status)
  if [ "$2" != "$pid" ]; then
    [ "$pid" = 0 ] || others=$(( others + 1 ))
    pid=$2 before=$(work "$2")
  fi
  if is_ready "$1"; then break; fi
  if [ "$1" = failed ] || [ "$3" -ge "$max_restarts" ] || [ "$others" -ge "$max_restarts" ]; then
    fail 71
  fi
  if [ "$(now)" -ge "$end" ]; then
    [ $(( $(work "$pid") - before )) -lt "$min_work" ] || exit 73
    fail 72
  fi
  # Each turn costs the host 20 ms of CPU time, so they are less frequent after a second.
  turns=$(( turns + 1 ))
  if [ "$turns" -lt 20 ]; then sleep 0.05; else sleep 0.2; fi
done
