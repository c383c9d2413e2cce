# shellcheck shell=sh
# Functions for another tool's systemd unit, "$etcd_runs". other_setup.sh says what each has to do; the others are in
# unit_settings.sh.
: "${etcd_runs?}"

etcd_is_started_by_setup() { is_in_unit "$1" "$etcd_runs"; }

etcd_layers() { echo /; }

etcd_given_version() {
  etcd_name=$(systemctl show -p ExecStart --value "$etcd_runs" | sed 's/^{ path=\([^ ]*\) .*/\1/')
  as_user "$(etcd_user)" timeout 10 "$etcd_name" --version
}

# Reports the data directory of the unit's next start, with the functions of ../observe.sh; nothing if it is unknown.
report_next_data_dir() {
  has_plain_command || return 0
  dir=$(etcd_given 2>/dev/null | sed -n 's/^ETCD_DATA_DIR=//p' | tail -n 1)
  # shellcheck disable=SC2154 # set in other_setup.sh
  if [ "$dir" -ef "$etcd_base" ]; then dir=$etcd_base; fi
  case $dir in /*) blob service_next_data_dir "$dir" ;; esac
}
