# shellcheck shell=sh
# Functions for a static pod; static_pod.py explains how they are used. The kubelet runs what has a manifest in its
# directory. "$etcd_runs" is etcd's manifest there, and "$etcd_aside" is a directory next to that one.
: "${etcd_runs?}" "${etcd_aside?}"

# --- Holding, stopping and starting

# A new kubelet has forgotten which pods have crashed; otherwise it waits up to five minutes before it starts one again.
kubelet_restart() {
  systemctl restart kubelet
  sleep 2
  if ! systemctl -q is-active kubelet; then echo "the kubelet does not start: see journalctl -u kubelet" >&2; exit 1; fi
}

# Puts manifests aside, so that nothing starts their pods again. Arguments: their file names.
pod_aside() {
  # shellcheck disable=SC2174 # its parent exists
  mkdir -p -m 0700 -- "$etcd_aside"
  for etcd_name; do [ ! -e "${etcd_runs%/*}/$etcd_name" ] || mv -f -- "${etcd_runs%/*}/$etcd_name" "$etcd_aside/"; done
  sync_dirs "$etcd_aside" "${etcd_runs%/*}"
  kubelet_restart
}

# Ends the processes of pods: a kubelet that has not reached an API server since it started leaves them running.
# Arguments: seconds from SIGTERM to SIGKILL; a function that prints their numbers.
pod_end() {
  etcd_tries=0
  while etcd_left=$("$2"); [ -n "$etcd_left" ]; do
    # shellcheck disable=SC2086 # one word for each process
    case $etcd_tries in
      0) kill $etcd_left 2>/dev/null || : ;;
      $(($1 * 5))) kill -9 $etcd_left 2>/dev/null || : ;;
      250) echo "processes are still running after SIGKILL:" $etcd_left >&2; exit 1 ;;
    esac
    etcd_tries=$((etcd_tries + 1))
    sleep 0.2
  done
}

# A manifest that was written meanwhile, for example by kubeadm, is newer.
pod_back() {
  [ ! -e "$etcd_aside/$1" ] || [ -e "${etcd_runs%/*}/$1" ] || mv -- "$etcd_aside/$1" "${etcd_runs%/*}/"
  rm -f -- "$etcd_aside/$1"
  rmdir -- "$etcd_aside" 2>/dev/null || :
  sync_dirs "${etcd_runs%/*}" "$etcd_aside"
}

# Before the kubelet starts a pod, it tells its API server. That of this node hangs without etcd, for 34 s in each of
# three requests (seen with 1.34). Ending it makes them fail at once; the kubelet then starts it again, too.
pod_start() {
  case $(pod_status) in activating*) kubelet_restart ;; esac
  pod_back "${etcd_runs##*/}"
  for etcd_second in 1 2 3 4 5; do
    [ -z "$(etcd_process)" ] || return 0
    etcd_waited_for=$(api_servers_of_one_member)
    [ -n "$etcd_waited_for" ] || return 0
    [ "$etcd_second" = 5 ] || sleep 1
  done
  # shellcheck disable=SC2086 # one word for each process
  kill -9 $etcd_waited_for 2>/dev/null || :
}

pod_stop() {
  etcd_end_join
  pod_aside "${etcd_runs##*/}"
  pod_end 30 etcd_process
}

etcd_process() { etcd_find; [ "${etcd_pid?}" = 0 ] || echo "$etcd_pid"; }

# --- Observing

# The manifest, also if it was put aside.
etcd_manifest() {
  if [ -e "$etcd_runs" ]; then echo "$etcd_runs"; else echo "$etcd_aside/${etcd_runs##*/}"; fi
}

# Whether a process is in a static pod, which only root of the host can define. The kubelet gives these pods an id of 32
# hex digits; those of the API server have dashes. It is in the control group, or, where the kubelet makes none, in
# containerd's files.
is_in_static_pod() {
  etcd_group='(/kubelet(\.slice)?)?/(kubelet-)?kubepods(\.slice)?(/[a-z-]*(burstable|besteffort)(\.slice)?)?'
  ! grep -qE "^[0-9]+:[^:]*:$etcd_group/[a-z-]*pod[0-9a-f]{32}(\.slice)?/" "/proc/$1/cgroup" || return 0
  etcd_name=$(grep -slx "$1" /run/containerd/io.containerd.runtime.v2.task/k8s.io/*/init.pid) &&
    grep -qE '"source":"/var/lib/kubelet/pods/[0-9a-f]{32}/' "${etcd_name%/*}/config.json"
}

pod_status() {
  etcd_find
  if [ ! -e "$(etcd_manifest)" ]; then echo "absent 0 0"
  elif [ "$etcd_pid" != 0 ]; then echo "active $etcd_pid 0"
  elif [ -e "$etcd_runs" ]; then echo "activating 0 0"
  else echo "inactive 0 0"; fi
}

# Arguments: the number of lines of each log; a file, to read only the logs that were written after it.
pod_log() {
  for etcd_log in /var/log/pods/*_etcd-*/etcd/*.log; do
    [ ! -f "$etcd_log" ] || [ "$etcd_log" -ot "${2-}" ] || tail -n "$1" -- "$etcd_log"
  done
}

# A manifest that the kubelet can't read leaves no pod, and no log. Prints its last complaint about the current file.
manifest_complaint() {
  [ -e "$etcd_runs" ] || return 0
  journalctl -u kubelet --since "@$(($(stat -c %Z -- "$etcd_runs") + 1))" -n 5000 --no-pager -o short-unix 2>/dev/null |
    grep -F "$etcd_runs: couldn't parse" | tail -n 1 | sed 's/^\([^ ]* [^ ]* [^ ]* \).* err="\(.*\)" path=.*/\1\2/'
}

# As unit_report of ../service_report.sh, whose functions it needs; a pod has no properties before its log.
pod_report() {
  printf '\n\n'
  pod_log 400 "$etcd_runs" | sed 's/^[^ ]* std[a-z]* [FP] //' | mark_starts | select_problems
  manifest_complaint | cut -d ' ' -f 4-
}

# Reports the facts of the pod, with the functions of ../observe.sh.
report_pod() {
  states=$(pod_status)
  # As for a unit: a pod in a crash loop is reported as between two rounds.
  case $states in active*) ! ends_soon "${etcd_pid?}" || states='activating 0 0' ;; esac
  blob service_pod "$states"
  case $states in
    active*) report_process "${etcd_pid?}" ;;
    activating*) blob service_failure "$(pod_report)" ;;
  esac
}

# The files that the kubelet reads, and those that were put aside, if they may be about etcd or Kubernetes.
report_manifests() {
  for manifest in "${etcd_runs%/*}"/* "$etcd_aside"/*; do
    [ -f "$manifest" ] || continue
    content=$(read_file "$manifest" count=65536 2>/dev/null | tr -d '\000')
    case $content in *etcd* | *kube-apiserver* | *kube-controller-manager* | *kube-scheduler*) ;; *) continue ;; esac
    aside=
    [ "${manifest%/*}" != "$etcd_aside" ] || aside=yes
    printf 'manifest\t%s\t%s\t%s\n' "$aside" "$(printf %s "$manifest" | base64 -w0)" "$(printf %s "$content" | base64 -w0)"
  done
}

# --- What other_setup.sh needs

etcd_user() { [ ! -e "$(etcd_manifest)" ] || printf '%s\n' "${etcd_pod_user?}"; }

etcd_unit_settings() { :; }

etcd_is_started_by_setup() { is_in_static_pod "$1"; }

# A pod can change its own files, so its programs are taken from the layers of its image. The kernel lists these, and
# only a process that has left the host's user namespace, to which there is no way back, can have mounted others.
etcd_layers() {
  if is_in_unit "$etcd_pid" "${etcd_join_unit?}"; then echo /; return 0; fi
  sed -n 's/^[^ ]* [^ ]* [^ ]* [^ ]* \/ .* - overlay .*[ ,]lowerdir=\([^,]*\).*/\1/p' "/proc/$etcd_pid/mountinfo"
  [ "/proc/$etcd_pid/ns/user" -ef /proc/self/ns/user ]
}

etcd_given_version() { [ -z "${etcd_pod_version?}" ] || echo "etcd Version: $etcd_pod_version"; }

print_start_sources() {
  etcd_name=$(etcd_manifest)
  # shellcheck disable=SC2094 # it is only read
  [ ! -f "$etcd_name" ] || print_source pod_manifest "$etcd_name" <"$etcd_name"
}

# --- The other pods of Kubernetes' control plane

# API servers would mix data from before a restore with restored data, so none may run meanwhile.
# They keep no data, but would wait a minute for open watches.
stop_control_plane() {
  pod_aside kube-apiserver.yaml kube-controller-manager.yaml kube-scheduler.yaml
  pod_end 1 control_plane_processes
}

# The kubelet starts them again, and they fill their caches from scratch. Only processes from before are waited for.
restart_control_plane() {
  etcd_previous=$(control_plane_processes)
  pod_end 1 previous_control_plane_processes
  kubelet_restart
}

previous_control_plane_processes() { control_plane_processes | grep -xF "$etcd_previous" || :; }

# kubeadm gives an API server only the member of its own node. One that knows others, too, does not hang without it.
api_servers_of_one_member() {
  for etcd_pid in $(control_plane_processes); do
    ! grep -qszx -- '--etcd-servers=[^,]*' "/proc/$etcd_pid/cmdline" || echo "$etcd_pid"
  done
}

# Only in static pods, and by the whole name: Calico's kube-controllers often runs on these hosts, too.
control_plane_processes() {
  # shellcheck disable=SC2013 # these paths have no spaces
  for etcd_comm in $(grep -lxE 'kube-(apiserver|controller|scheduler)' /proc/[0-9]*/comm 2>/dev/null); do
    etcd_dir=${etcd_comm%/comm}
    is_in_static_pod "${etcd_dir#/proc/}" 2>/dev/null || continue
    ! grep -qszxE '(.*/)?kube-(apiserver|controller-manager|scheduler)' "$etcd_dir/cmdline" || echo "${etcd_dir#/proc/}"
  done
}
