# shellcheck shell=sh
# Looks at the process of a member that does not answer, and changes nothing. One item per line, fields separated by
# tabs. The call is appended by tasks/data/cluster/member_probe.py.

# Argument: a process. Prints the threads that wait for a disk, each with the number of its waits so far.
list_blocked_threads() {
  grep -hs -e '^State:' -e '^Pid:' -e '^voluntary_ctxt_switches:' "/proc/$1/task"/*/status | paste - - - |
    grep '^State:.D' || :
}

# Arguments: a process, and its client port and its peer port in hexadecimal, as in /proc/net/tcp (proc(5)).
look_process() {
  process=$1 port=$2 peer_port=$3
  read -r process_stat 2>/dev/null <"/proc/$process/stat" || return 0
  # shellcheck disable=SC2086 # the fields after the program's name: the state, and as the 20th the start, in 1/100 s
  set -- ${process_stat##*) }
  read -r uptime _ </proc/uptime
  printf 'process\t%s\t%s\n' "$1" $((${uptime%.*} - ${20} / 100))
  printf 'open_files\t%s\n' "$(find "/proc/$process/fd" -mindepth 1 2>/dev/null | wc -l)"
  printf 'max_open_files\t%s\n' "$(sed -n 's/^Max open files *\([0-9]*\).*/\1/p' "/proc/$process/limits")"
  # 01 is ESTABLISHED, 08 CLOSE_WAIT.
  cat "/proc/$process/net/tcp" "/proc/$process/net/tcp6" 2>/dev/null |
    sed -nE "s/^ *[0-9]+: [0-9A-F]+:$port ([0-9A-F]+):[0-9A-F]+ (01|08) .*/\\1/p" | sort | uniq -c |
    while read -r count address; do printf 'client\t%s\t%s\n' "$address" "$count"; done
  # Connections from or to a peer port whose last segment was sent repeatedly, and is not acknowledged.
  printf 'stalled\t%s\n' "$(cat "/proc/$process/net/tcp" "/proc/$process/net/tcp6" 2>/dev/null |
    awk -v port=":$peer_port\$" '($2 ~ port || $3 ~ port) && $4 == "01" && $7 ~ /[1-9A-F]/' | wc -l)"
  blocked=$(list_blocked_threads "$process")
  [ -n "$blocked" ] || return 0
  sleep 3
  if list_blocked_threads "$process" | grep -qxF "$blocked"; then printf 'blocked\tyes\n'; fi
}
