# shellcheck shell=sh
# Reports the facts of supervisor's program, with the functions of ../observe.sh and ../service_report.sh.

# Arguments: the program's name, supervisor's configuration, the directory of the logs, the command line of supervisorctl.
report_supervisor() {
  name=$1 conf=$2 logs=$3
  shift 3
  if [ ! -f "$conf" ]; then
    if surely_absent "$conf"; then plain service_supervisor none; fi
    return 0
  fi
  line=$("$@" -c "$conf" status "$name" 2>&1 </dev/null) || true
  # In the first second of a process, the status lacks its pid.
  case $line in *STARTING*) line="$line pid $("$@" -c "$conf" pid "$name" 2>/dev/null </dev/null || true)," ;; esac
  pid=
  case $line in *' pid '*) pid=${line##* pid } && pid=${pid%%,*} ;; esac
  # Whether its last process has ended by itself: for one that was stopped or killed, supervisord logs a signal.
  exits=$(tail -n 5 -- "$logs/supervisord.log" 2>/dev/null | grep -E " (exited|stopped): $name " | tail -n 1) || exits=
  case $exits in *" exited: $name (exit status "*) ;; *) exits= ;; esac
  # As for a unit: a program in a crash loop is reported as between two rounds.
  if [ -n "$exits" ] && [ -n "$pid" ] && ends_soon "$pid"; then pid='' line="$name BACKOFF"; fi
  blob service_supervisor "$line"
  [ -z "$pid" ] || report_process "$pid"
  case $line in
    "$name"*' BACKOFF'* | "$name"*' EXITED'* | "$name"*' FATAL'*)
      [ -z "$exits" ] || plain service_exits yes
      blob service_failure "$(echo; echo; log_report "$logs/etcd.log")"
      ;;
  esac
}
