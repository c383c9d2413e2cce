# shellcheck shell=sh
# Asks the API server at $server for one Secret, which it has to authorize, read and decrypt, and whether it is ready.
# No Secret is printed. Exit codes: 0 it works; 70 it can't be asked; 71 it does not work. Reasons go to stderr.
: "${server?}" "${kubeconfig?}" "${seconds?}"

kubectl=$(PATH=$PATH:/usr/local/bin command -v kubectl) || { echo "there is no kubectl on the host" >&2; exit 70; }
[ -f "$kubeconfig" ] || { echo "there is no $kubeconfig" >&2; exit 70; }
# A kubeconfig can name programs to run.
require_root_path "$kubectl" && require_root_path "$kubeconfig" || exit 70

# Without our environment: it may name a proxy, or another user's home with preferences for kubectl.
request() {
  env -i PATH="$PATH" HOME=/nonexistent timeout "$((seconds + 5))" "$kubectl" --kubeconfig "$kubeconfig" \
    --server "$server" --request-timeout "${seconds}s" get --raw "$1" 2>&1 >/dev/null </dev/null
}

for path in '/api/v1/secrets?limit=1' /readyz; do
  reason=$(request "$path") && continue
  case $reason in *'You must be logged in'*) echo "the API server does not accept $kubeconfig" >&2; exit 70 ;; esac
  # Of /readyz, only the checks that have failed.
  failed=$(printf '%s\n' "$reason" | grep -oE '\[-\][^ ]+' | cut -c 4- | tr '\n' ' ')
  [ -z "$failed" ] || reason="these checks fail: $failed"
  echo "${path%\?*}: ${reason:-no response}" >&2
  exit 71
done
