# shellcheck shell=sh
# Commits a transaction with a put of $key, reads that key (linearizable), and prints the member's status. Runs after
# wait_for_member.sh, with a deadline of its own. Needs the function run_etcdctl.
# If the transaction fails with $accepted_error, a deletion has to be committed instead. Exit code 74: there is a CORRUPT
# alarm, which does not end by waiting.
: "${key?}" "${accepted_error?}" "${centiseconds?}"

# etcd checks the quota, the alarms and the permissions for both branches, and commits the request like any write. But
# no key has revision 1, so it only deletes a key that does not exist, which creates no revision.
commit_test_write() {
  printf 'mod("%s") = "1"\n\nput %s test\n\ndel %s\n\n' "$key" "$key" "$key" | run_etcdctl txn
}

end=$(( $(now) + centiseconds ))  # loading a large database may have used up most of the first one
while :; do
  echo >&2
  is_committed=
  response=$(commit_test_write 2>&1) || :
  case $response in
    FAILURE*) is_committed=yes ;;  # of the comparison
    *"$accepted_error"*) ! run_etcdctl del "$key" >/dev/null 2>&1 || is_committed=yes ;;
    *"etcdserver: corrupt cluster"*) exit 74 ;;
  esac
  if [ "$is_committed" ] && run_etcdctl get "$key" >/dev/null && run_etcdctl endpoint status -w json; then
    exit 0
  fi
  [ "$(now)" -lt "$end" ] || { ! run_etcdctl endpoint health >&2 || printf '%s\n' "$response" >&2; fail 72; }
  sleep 0.2
done
