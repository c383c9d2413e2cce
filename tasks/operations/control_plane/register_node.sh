# shellcheck shell=sh
# Functions for a new control-plane node, once its API server works. All use the API's endpoint, as the kubelet does.
: "${config?}" "${node?}" "${endpoint?}"

require_root_path /etc/kubernetes/admin.conf  # a kubeconfig can name programs to run
admin() { run_trusted kubectl --kubeconfig /etc/kubernetes/admin.conf --request-timeout=20s "$@"; }

# Prints the last error if a command keeps failing for two minutes.
retry() {
  deadline=$(($(date +%s) + 120))
  until error=$("$@" 2>&1 >/dev/null); do
    if [ "$(date +%s)" -ge "$deadline" ]; then echo "$error" >&2; return 1; fi
    sleep 1
  done
}

# What `kubeadm init` does after the control plane has started. The kubelet gets the certificate that it can renew from
# the controller manager; until it has that, kubelet-finalize succeeds without doing anything.
register_node() {
  if ! retry admin get node "$node"; then
    journalctl -u kubelet -n 1000 --no-pager -o cat | sed -n 's/.*\("Unable to register node\)/the kubelet: \1/p' | tail -n 1 >&2
    exit 1
  fi
  run_trusted kubeadm init phase mark-control-plane --config "$config"
  grep -qx 'rotateCertificates: true' /var/lib/kubelet/config.yaml || return 0
  retry ls /var/lib/kubelet/pki/kubelet-client-current.pem
  run_trusted kubeadm init phase kubelet-finalize all --config "$config"
  sync_trees /etc/kubernetes/kubelet.conf
}

# Arguments: namespace and name of a ConfigMap with a kubeconfig, which may be missing; the server to replace.
set_server() {
  before=$(admin -n "$1" get configmap "$2" --ignore-not-found -o yaml)
  after=$(printf '%s\n' "$before" | awk -v old="https://$3" -v new="https://$endpoint" '
    $1 == "server:" && $2 == old { sub(/https:.*/, new) } { print }')
  [ "$after" = "$before" ] || printf '%s\n' "$after" | admin replace -f -
}

# Nodes that join, kubeadm's upgrades and kube-proxy find the API in these ConfigMaps. Argument: its previous endpoint.
publish_endpoint() {
  run_trusted kubeadm init phase upload-config kubeadm --config "$config"
  set_server kube-public cluster-info "$1"
  set_server kube-system kube-proxy "$1"
  # Its pods read the ConfigMap only when they start. The same annotation again starts no further rollout.
  patch="{\"spec\": {\"template\": {\"metadata\": {\"annotations\": {\"etcd-flows/endpoint\": \"$endpoint\"}}}}}"
  [ -z "$(admin -n kube-system get daemonset kube-proxy --ignore-not-found -o name)" ] ||
    admin -n kube-system patch daemonset kube-proxy -p "$patch"
}
