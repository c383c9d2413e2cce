# shellcheck shell=sh
# Reports the facts of a systemd unit, with the functions of ../observe.sh and ../service_report.sh.

# Arguments: a unit and its process. If systemd has restarted it, waits until it is ready, has ended, or is 20 seconds
# old: a member that can't follow the others may run until a leader reaches it.
await_restarted_process() {
  while is_young "$2" 20; do
    progress=$(systemctl show -p ActiveState -p NRestarts -- "$1" 2>/dev/null) || return 0
    case $progress in *NRestarts=[1-9]*) ;; *) return 0 ;; esac
    case $progress in *ActiveState=activating*) sleep 0.5 ;; *) return 0 ;; esac
  done
}

# Sets $states to the properties of a unit, and $pid to its process.
read_unit() {
  states=$(systemctl show -p LoadState -p ActiveState -p SubState -p UnitFileState -p MainPID -p NeedDaemonReload \
    -p Environment -p DropInPaths -p NRestarts -p ExecMainCode -p ExecMainStatus -p FragmentPath -p EnvironmentFiles \
    -- "$1" 2>/dev/null) || return 1
  pid=$(printf '%s\n' "$states" | while IFS='=' read -r name value; do [ "$name" != MainPID ] || echo "$value"; done)
  # A unit in a crash loop has a process for a moment of each round. It is reported as between two rounds, whenever it
  # is observed: otherwise a plan would change from one second to the next.
  case $states in
    *NRestarts=[1-9]* | *ActiveState=activating*)
      [ "${pid:-0}" != 0 ] || return 0
      await_restarted_process "$1" "$pid"
      if ends_soon "$pid"; then
        ending=1 # it has exited, unless it was killed, such as for lack of memory
        [ "$(systemctl show -p ExecMainCode -- "$1" 2>/dev/null)" != ExecMainCode=2 ] || ending=2
        pid=0 states=$(printf '%s\n' "$states" | while IFS='=' read -r name value; do
          case $name in MainPID) value=0 ;; ActiveState) value=activating ;; ExecMainCode) value=$ending ;; esac
          printf '%s=%s\n' "$name" "$value"
        done)
      fi
      ;;
  esac
}

# Whether only the unit's next start will show if etcd stays up: that start is being prepared, or etcd has exited for
# the first time. systemd counts from 0 again after each start by hand, also after ours.
awaits_start() {
  [ "${pid:-0}" = 0 ] || return 1
  case $states in *SubState=start-pre*) return 0 ;; esac
  case $states in *ExecMainCode=[13]*) ;; *) return 1 ;; esac # it has exited, or dumped core
  for property in ActiveState=activating NRestarts=0; do
    case $states in *"$property"*) ;; *) return 1 ;; esac
  done
}

# Argument: a unit whose state is "enabled". systemd remembers that state, and does not notice a link that was deleted
# by hand (seen with 252). The alias that our unit has after an adoption is enough for it, too, but starts nothing.
starts_at_boot() {
  systemctl -q is-enabled -- "$1" 2>/dev/null || return 1
  [ -n "${etcd_base-}" ] || [ -L "/etc/systemd/system/multi-user.target.wants/$1" ]
}

report_systemd() {
  read_unit "$1" || return 0
  half_seconds=0
  while awaits_start && [ "$half_seconds" -lt 14 ]; do # our unit is restarted after five seconds
    sleep 0.5
    half_seconds=$((half_seconds + 1))
    read_unit "$1" || return 0
  done
  case $states in *UnitFileState=enabled*) starts_at_boot "$1" || states="$states
UnitFileState=disabled" ;; esac
  blob service_systemd "$states"
  [ "${pid:-0}" = 0 ] || report_process "$pid"
  case $states in
    *LoadState=not-found* | *ActiveState=active* | *LoadState=loaded*ActiveState=inactive*) ;;
    *) blob service_failure "$(unit_report "$1")" ;;
  esac
}
