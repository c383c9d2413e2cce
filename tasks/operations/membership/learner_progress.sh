# shellcheck shell=sh
# Prints "ACTIVE PID RESTARTS WORK KIB" of a new member. If it responds, a second line has its status as JSON, or
# $login_refused. Needs the functions status, work and run_etcdctl.
: "${data_dir?}" "${login_refused?}"

# shellcheck disable=SC2046 # three words
set -- $(status)
used=$(du -sk -- "$data_dir" 2>/dev/null) || :
printf '%s %s %s %s %s\n' "$1" "$2" "$3" "$(work "$2")" "${used%%[!0-9]*}"
if response=$(run_etcdctl endpoint status -w json 2>&1); then
  printf '%s\n' "$response" | grep '^\[' || :  # without warnings
else
  case $response in *'not supported for learner'*) echo "$login_refused" ;; esac
fi
