# shellcheck shell=sh
# Restarts the member with the environment variable $setting, for this start only. Needs the functions status and
# restart.
# The setting is removed as soon as the process exists, so that an automatic restart does not get it: without disk space
# for a second copy, etcd would fail again and again.
: "${setting?}"

trap 'systemctl unset-environment "$setting"' EXIT
trap 'exit 143' HUP INT TERM PIPE
systemctl set-environment "$setting=1"
restart
tries=0 pid=0
while [ "$pid" = 0 ] && [ "$tries" -lt 100 ]; do
  sleep 0.1
  # shellcheck disable=SC2046 # three words: state, process, restarts
  set -- $(status)
  tries=$(( tries + 1 )) pid=$2
done
