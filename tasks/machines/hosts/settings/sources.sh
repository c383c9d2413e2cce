# shellcheck shell=sh
# Prints where the settings of etcd come from, as facts (see ../observe.sh), for sources.py. Nothing is interpreted here.

# Arguments: a key; a name. Prints them with the standard input.
print_source() { printf '%s\t%s\t%s\n' "$1" "$(printf %s "$2" | base64 -w0)" "$(head -c 1048576 | base64 -w0)"; }

# Argument: a process, which may end at any moment, as in a crash loop. Of its variables, only those of etcd leave the host.
print_process_sources() {
  [ -r "/proc/$1/environ" ] || return 0
  print_source process_command "$(readlink "/proc/$1/cwd")" <"/proc/$1/cmdline" || return 0
  printf 'process_variables\t%s\n' "$(grep -zE '^(ETCD_|GOMAXPROCS=)' "/proc/$1/environ" | base64 -w0)"
} 2>/dev/null

# Argument: a unit. systemd does not notice a new directory of drop-ins before its next reload.
print_unit_sources() (
  properties=$(systemctl show -p FragmentPath -p DropInPaths -p ExecStart -p Environment -p EnvironmentFiles \
    -p UnsetEnvironment -p WorkingDirectory -- "$1" 2>/dev/null) || exit 0
  # The rest of that line changes with each start.
  printf '%s\n' "$properties" | sed 's/ ; start_time=.*//' | print_source unit_properties "$1"
  printf '%s\n' "$properties" | {
    while IFS='=' read -r name value; do
      # shellcheck disable=SC2086 # paths, separated by spaces; or one pattern
      case $name in
        FragmentPath | DropInPaths) printf '%s\n' $value ;;
        EnvironmentFiles) (IFS='' value=${value% (ignore_errors=*}; printf '%s\n' $value) ;;
      esac
    done
    printf '%s\n' "/etc/systemd/system/$1.d"/*.conf
  } | while IFS= read -r path; do
    # shellcheck disable=SC2094 # it is only read
    if [ -f "$path" ] && [ -r "$path" ]; then print_source unit_file "$path" <"$path"; fi
  done
)
