# shellcheck shell=sh
# Finds an etcd whose unit or manifest is not known yet, with the functions of tasks/ssh/existing.sh: one that root has
# started, in a static pod, as a service of the system, in a container of Docker or Podman, or by hand.

etcd_is_member() {
  ! is_in_static_pod "$1" || return 0
  group=$(sed -nE 's/^[0-9]+:(name=systemd)?://p' "/proc/$1/cgroup" | tail -n 1)
  case $group in
    *kubepods*) return 1 ;;
    /docker/* | /system.slice/docker-*.scope | /machine.slice/libpod-*) return 0 ;;
    /user.slice/*) ;;
    *.service) ! is_in_unit "$1" "${group##*/}" || return 0 ;;
  esac
  # A program with the setuid bit also runs as root, with its caller's environment, but is not etcd.
  grep -qx 'Uid:.0.0.0.0' "/proc/$1/status" && [ "/proc/$1/ns/user" -ef /proc/self/ns/user ] &&
    [ "/proc/$1/ns/pid" -ef /proc/self/ns/pid ] && readlink "/proc/$1/exe" | grep -qE '/etcd( \(deleted\))?$'
}

etcd_find
