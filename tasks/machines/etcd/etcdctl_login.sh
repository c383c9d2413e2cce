# shellcheck shell=sh
# run_etcdctl for a cluster with a password. Needs the function call_etcdctl.
# ps can show the arguments and the environment of a process, so etcdctl gets the password at its prompt, through a pipe.
: "${etcd_login_user?}" "${etcd_login_password?}"

# Prints etcdctl's output without the prompt. printf is built into the shell.
call_etcdctl_with_login() (
  code=0
  output=$(printf '%s\n' "$etcd_login_password" | call_etcdctl "$@" --user="$etcd_login_user") || code=$?
  printf '%s\n' "$output" | sed '1{/^Password: $/d;}'
  exit "$code"
)

run_etcdctl() (
  # A login needs a quorum, and a learner refuses it. But a certificate is enough for the status, and older versions of
  # etcd need nothing.
  if [ "$1 ${2-}" = "endpoint status" ] && output=$(call_etcdctl "$@" 2>/dev/null); then
    printf '%s\n' "$output"
    exit 0
  fi
  # Errors are printed only after a failure: stty always complains that the pipe is no terminal, and etcdctl warns if
  # the cluster needs no password.
  code=0
  { errors=$(call_etcdctl_with_login "$@" 2>&1 >&7) || code=$?; } 7>&1
  [ "$code" = 0 ] || printf '%s\n' "$errors" | sed '/^stty: /d' >&2
  exit "$code"
)
