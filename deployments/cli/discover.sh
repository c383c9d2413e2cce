# shellcheck shell=sh
# Finds an etcd whose unit or manifest is not known yet, with the functions of tasks/machines/hosts/kinds/static_pod.sh and
# other_setup.sh: one that root has started, in a static pod, as a service of the system, in a container of Docker or
# Podman, or by hand.
: "${etcd_pid=0}"
# shellcheck disable=SC2034,SC2154 # see other_setup.sh
etcd_peer_port=$etcd_port # only that one is known

# Whether root has defined a service to run etcd. Any other service may start a program with that name, too.
is_etcd_unit() {
  case $1 in etcd.service | etcd[0-9@]*.service | etcd-member.service) return 0 ;; esac
  systemctl show -p ExecStart --value -- "$1" | grep -qE '[/ =]etcd([ ;]|$)'
}

# Replaces the function of static_pod.sh. A process in a service's control group can't leave it.
etcd_user() {
  group=$(read_control_group "$etcd_pid")
  case $group in *.service) unit_user "${group##*/}" ;; esac
}

read_control_group() { sed -nE 's/^[0-9]+:(name=systemd)?://p' "/proc/$1/cgroup" | tail -n 1; }

etcd_is_member() {
  ! is_in_static_pod "$1" || return 0
  group=$(read_control_group "$1")
  case $group in
    *kubepods*) return 1 ;;
    /docker/* | /system.slice/docker-*.scope | /machine.slice/libpod-*) return 0 ;;
    /user.slice/*) ;;
    *.service) if is_in_unit "$1" "${group##*/}" && is_etcd_unit "${group##*/}"; then return 0; fi ;;
  esac
  # A program with the setuid bit also runs as root, with its caller's environment, but is not etcd.
  grep -qx 'Uid:.0.0.0.0' "/proc/$1/status" && [ "/proc/$1/ns/user" -ef /proc/self/ns/user ] &&
    [ "/proc/$1/ns/pid" -ef /proc/self/ns/pid ] && readlink "/proc/$1/exe" | grep -qE '/etcd( \(deleted\))?$'
}

require_settings running
