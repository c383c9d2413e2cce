# shellcheck shell=sh
# Functions that print why a service does not run, for tasks/machines/hosts/service_logs.py.

# Leaves out info and debug messages, and stack traces.
select_problems() {
  grep -v -e '"level":"\(info\|debug\)"' -e '^[[:blank:]]' -e '^[^ {]*(.*)$' -e '^created by ' | tail -n 40 || :
}

# Replaces the first line that etcd logs with the one that systemd logs for a start.
mark_starts() { sed 's/^{.*"msg":"Running: ".*/Starting etcd/'; }

# Argument: a log file.
log_report() { tail -n 400 -- "$1" 2>/dev/null | mark_starts | select_problems; }

# Arguments: a unit; optionally the Unix time from which its log counts. Prints its properties, an empty line, its log, and
# the last denial by SELinux or AppArmor.
unit_report() {
  systemctl show -p LoadState -p LoadError -p ActiveState -p Result -p ExecMainStatus -p DropInPaths -- "$1" 2>&1 || :
  echo
  journalctl --sync 2>/dev/null || :  # on a busy host the last lines are not in it yet
  journalctl -u "$1" -n 400 ${2:+"--since=@$2"} --no-pager -o cat 2>/dev/null | select_problems
  { journalctl -k -n 300 --no-pager -o cat; tail -n 300 /var/log/audit/audit.log; } 2>/dev/null \
    | grep -E '(avc: +denied|apparmor="DENIED").*etcd' | tail -n 1 || :
}
