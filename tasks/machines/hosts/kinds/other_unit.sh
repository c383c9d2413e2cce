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

print_start_sources() { print_unit_sources "$etcd_runs"; }
