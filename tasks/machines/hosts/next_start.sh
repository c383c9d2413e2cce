# shellcheck shell=sh
# Reports what a running member would find if it were started again, and changes nothing. Prints facts as observe.sh
# does. Needs the functions of kinds/member_settings.sh, and for a unit those of kinds/unit_settings.sh.
: "${etcd_pid=0}"

# Runs as the member. Arguments: its working directory; then pairs of a kind and a path. Prints the number of each pair
# that it can't use, with the reason; and the certificates, but never a key that is in the same file.
# shellcheck disable=SC2016 # the member's shell expands it
test_needed_files='
root=/proc/self/fd/6 working_dir=$1 number=0
shift
while [ $# -gt 0 ]; do
  kind=$1 problem=
  case $2 in /*) path=$root$2 ;; *) path=$root$working_dir/$2 ;; esac
  shift 2
  if [ ! -e "$path" ]; then
    problem=missing
    [ ! -e "${path%/*}" ] || [ -x "${path%/*}" ] || problem=denied
  elif [ "$kind" = data ]; then
    { [ -r "$path" ] && [ -w "$path" ]; } || problem=denied
  elif [ ! -f "$path" ] || [ ! -s "$path" ]; then
    problem=empty
  elif [ "$kind" = program ]; then
    [ -x "$path" ] || problem=denied
  elif [ ! -r "$path" ]; then
    problem=denied
  elif [ "$kind" = certificate ]; then
    pem=$(head -c 1048576 -- "$path" | sed -n "/^-----BEGIN CERTIFICATE-----/,/^-----END /p" | base64 -w0)
    printf "certificates\t%s\t%s\n" "$number" "$pem"
  fi
  [ -z "$problem" ] || printf "unusable\t%s\t%s\n" "$number" "$problem"
  number=$((number + 1))
done
'

encode() {
  case $1 in *[!0-9A-Za-z./_@-]*) printf %s "$1" | base64 -w0 ;; *) printf '=%s' "$1" ;; esac
}

# Prints the kind and the path of each file that etcd opens, one a line: $named_files, and those that it has open.
list_needed_files() {
  printf %s "${named_files?}"
  find "/proc/$etcd_pid/fd" \( -lname '*/snap/db' -o -lname '*.wal' \) -printf '%l\n' 2>/dev/null |
    while IFS= read -r path; do
      printf 'data %s\n' "${path%/*}" "$path"
      # Above a wal-dir, etcd need not write.
      case $path in */snap/db | */member/wal/*) printf 'data %s\n' "${path%/*/*/*}" "${path%/*/*}" ;; esac
    done
}

# Argument: the programs that the next start runs, one a line.
report_needed_files() {
  printf 'found\tyes\n'
  needed_files=$({ list_needed_files; printf '%s\n' "$1" | sed -n 's,^/,program /,p'; } | sort -u)
  set -- "$(readlink "/proc/$etcd_pid/cwd")"
  while read -r kind path; do
    printf 'needed\t%s\t%s\n' "$kind" "$(encode "$path")"
    set -- "$@" "$kind" "$path"
  done <<END
$needed_files
END
  as_running_member sh -c "$test_needed_files" sh "$@"
}

# Prints the Unix time at which the member's process has started, plus half a second for rounding.
compute_start_time() {
  read -r process_stat <"/proc/$etcd_pid/stat"
  # shellcheck disable=SC2086 # the fields after the program's name; the 20th is the start, in 1/100 s since boot
  set -- ${process_stat##*) }
  read -r uptime _ </proc/uptime
  awk -v now="$(date +%s.%N)" -v uptime="$uptime" -v start="${20}" 'BEGIN { printf "%.2f", now - uptime + start / 100 + 0.5 }'
}

# Prints the values of a property of the unit, from $unit_properties.
unit_property() {
  while IFS= read -r property; do
    case $property in "$1="*) printf '%s\n' "${property#*=}" ;; esac
  done <<END
$unit_properties
END
}

# Argument: a property with commands. Prints the programs that have to succeed.
list_unit_programs() { unit_property "$1" | sed -n 's/^{ path=\(\/[^ ]*\) .* ignore_errors=no .*/\1/p'; }

print_running_program() { readlink "/proc/$etcd_pid/exe" | sed 's/ (deleted)$//'; }

# Argument: a file of the unit that may have changed since the start.
report_unit_start() {
  [ "$etcd_pid" != 0 ] || return 0
  # shellcheck disable=SC2154 # set by the kind of host
  unit_properties=$(systemctl show -p FragmentPath -p DropInPaths -p EnvironmentFiles -p ExecStartPre -p ExecStart \
    -p User -p DynamicUser -- "$etcd_runs")
  # systemd does not notice a new directory of drop-ins before its next reload.
  unit_files="$(unit_property FragmentPath) $(unit_property DropInPaths) /etc/systemd/system/$etcd_runs.d/*.conf"
  unit_files="$unit_files ${config_file?}"
  user=$(unit_property User)
  if [ -n "$user" ] && [ "$(unit_property DynamicUser)" != yes ] && ! getent passwd "$user" >/dev/null; then
    printf 'missing_user\t%s\n' "$(encode "$user")"
  fi
  # Root may run the programs of ExecStartPre, so they only have to exist.
  for path in $(unit_property FragmentPath) $(unit_property EnvironmentFiles | sed -n 's/ (ignore_errors=no)$//p') \
    $(list_unit_programs ExecStartPre); do
    [ -e "$path" ] || printf 'missing_unit_file\t%s\n' "$(encode "$path")"
  done

  # If a script starts etcd, the unit does not show its settings; but they are the same while no file has changed.
  programs=$(list_unit_programs ExecStart)
  if [ -z "${is_exact?}" ]; then
    programs=$(printf '%s\n' "$programs"; print_running_program)
    unit_files="$unit_files $(unit_property EnvironmentFiles | sed 's/ (ignore_errors=.*//')"
  fi
  started=$(compute_start_time)
  for path in $unit_files; do
    [ "$path" = "$1" ] || [ -z "$(find -L "$path" -maxdepth 0 -newerct "@$started" 2>/dev/null)" ] ||
      printf 'changed_unit_file\t%s\n' "$(encode "$path")"
  done
  report_needed_files "$programs"
}

# Arguments: for each hostPath volume of a static pod, its path in the container and that on the host. A container keeps
# a directory that is moved or replaced on the host; the next one gets whatever has that name then.
report_pod_start() {
  [ "$etcd_pid" != 0 ] || return 0
  systemctl -q is-enabled kubelet 2>/dev/null || printf 'kubelet\tdisabled\n'
  systemctl -q is-active kubelet || printf 'kubelet\tstopped\n'
  while [ $# -gt 0 ]; do
    if [ ! "/proc/$etcd_pid/root" -ef / ] && [ ! "/proc/$etcd_pid/root$1" -ef "$2" ]; then
      printf 'replaced_volume\t%s\n' "$(encode "$2")"
    fi
    shift 2
  done
  report_needed_files "$(print_running_program)"
}
