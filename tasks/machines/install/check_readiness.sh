# shellcheck shell=sh
# Commits the deletion of $key, reads that key (linearizable), and prints the member's status. The key does not exist, so
# no revision is created. Runs after wait_for_member.sh, with a deadline of its own. Needs the function run_etcdctl.
# Exit code 74: there is a CORRUPT alarm, which does not end by waiting.
: "${key?}" "${needs_space?}" "${centiseconds?}"

# A full database accepts deletions. A put that keeps the value of a missing key is refused like any other if there is
# no space; otherwise, it is committed, and changes nothing. (etcdctl's txn ignores the timeout.)
commit_test_write() {
  if [ "$needs_space" ]; then
    response=$(run_etcdctl put --ignore-value "$key" 2>&1) || :
    case $response in OK | *"etcdserver: key not found"*) ;; *) return 1 ;; esac
  fi
  response=$(run_etcdctl del "$key" 2>&1)
}

end=$(( $(now) + centiseconds ))  # loading a large database may have used up most of the first one
while :; do
  echo >&2
  if commit_test_write && run_etcdctl get "$key" >/dev/null && run_etcdctl endpoint status -w json; then exit 0; fi
  case $response in *"etcdserver: corrupt cluster"*) exit 74 ;; esac
  [ "$(now)" -lt "$end" ] || { ! run_etcdctl endpoint health >&2 || printf '%s\n' "$response" >&2; fail 72; }
  sleep 0.2
done
