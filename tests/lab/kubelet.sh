#!/bin/sh
# Stands in for the kubelet and its container runtime: runs the pods whose manifests are in /etc/kubernetes/manifests.
# A pod sees the files of its image (/srv/images/NAME:TAG) and its hostPath volumes; without an image, it sees the host.
# It is restarted when it ends, and stopped with SIGTERM when its manifest has changed. It keeps running when its
# manifest is gone, as with a kubelet that has not reached an API server since it started.
manifests=/etc/kubernetes/manifests running=/run/pods
mkdir -p "$running"

start() {  # NAME
  manifest=$running/$1.yaml log=/var/log/pods/kube-system_$1-$(uname -n)_0/$1
  cp "$manifests/$1.yaml" "$manifest"
  image=/srv/images/$(sed -n 's/^ *image: .*\///p' "$manifest")
  mkdir -p "$log"
  # shellcheck disable=SC2046 # one word for each argument
  set -- "pod-$1" $(sed -n '/^  - command:/,/^    [^-]/s/^    - //p' "$manifest")
  unit=$1
  shift
  if [ -d "$image/usr" ]; then
    program=$1
    shift
    set -- -p RootDirectory="$image" -p MountAPIVFS=yes "/usr/local/bin/$program" "$@"
    # shellcheck disable=SC2013 # these paths have no spaces
    for path in $(sed -n 's/^      path: \(.*[^z]\)$/\1/p' "$manifest" | grep ^/); do
      mkdir -p "$path"
      set -- -p BindPaths="$path" "$@"
    done
  fi
  systemd-run -q --collect --unit="$unit" --slice="kubepods-pod$(md5sum <"$manifest" | cut -c 1-32)" \
    -p StandardError="append:$log/0.log" "$@"
}

while :; do
  for file in "$manifests"/*.yaml; do
    name=${file##*/} name=${name%.yaml}
    [ -e "$file" ] || continue
    cmp -s "$file" "$running/$name.yaml" || systemctl stop "pod-$name" 2>/dev/null
    [ -e "/run/systemd/transient/pod-$name.service" ] || start "$name"
  done
  sleep 0.5
done
