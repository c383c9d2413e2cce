# shellcheck shell=sh
# Whom the systemd unit "$etcd_runs" runs etcd as, with the functions of member_settings.sh.
: "${etcd_runs?}"

etcd_user() { unit_user "$etcd_runs"; }

# Arguments: settings of the unit. Prints those that have a value, one a line, as in a unit file.
etcd_unit_settings() {
  for etcd_key; do systemctl show -p "$etcd_key" -- "$etcd_runs"; done | sed '/=$/d; s/=!/=-/'
}
