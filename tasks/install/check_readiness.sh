# shellcheck shell=sh
# Writes $nonce to $key, reads it back (linearizable), deletes it, and prints the member's status. Runs after
# wait_for_member.sh, with a deadline of its own. Needs the function run_etcdctl.
# If the write fails with $accepted_error, a deletion has to be committed instead. Exit code 74: there is a CORRUPT alarm,
# which does not end by waiting.
: "${key?}" "${nonce?}" "${accepted_error?}" "${centiseconds?}"

end=$(( $(now) + centiseconds ))  # loading a large database may have used up most of the first one
while :; do
  echo >&2
  response=$(run_etcdctl put "$key" "$nonce" 2>&1) || :
  case $response in
    OK) expected=$nonce ;;
    *"$accepted_error"*) expected=; run_etcdctl del "$key" >/dev/null 2>&1 || expected=refused ;;
    *"etcdserver: corrupt cluster"*) exit 74 ;;
    *) expected=refused ;;
  esac
  if [ "$expected" != refused ] && value=$(run_etcdctl get "$key" --print-value-only 2>&1) &&
    [ "$value" = "$expected" ] && run_etcdctl del "$key" >/dev/null && run_etcdctl endpoint status -w json; then
    exit 0
  fi
  [ "$(now)" -lt "$end" ] || { ! run_etcdctl endpoint health >&2 || printf '%s\n' "$response" >&2; fail 72; }
  sleep 0.2
done
