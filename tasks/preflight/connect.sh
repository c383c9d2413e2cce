# shellcheck shell=sh
# Tests connections to other members. Prints one line for each: number, exit code, output (base64). Calls are appended
# by tasks/preflight/connectivity.py. Without bash, it prints nothing.

# shellcheck disable=SC2016 # bash expands it
by_bash='
best= code=0
for try in $(seq "$3"); do
  begin=${EPOCHREALTIME:-$(date +%s.%6N)}
  exec 3<>"/dev/tcp/$1/$2" || code=1
  end=${EPOCHREALTIME:-$(date +%s.%6N)}
  exec 3>&-
  took=$((${end/./} - ${begin/./}))
  if [ -z "$best" ] || [ "$took" -lt "$best" ]; then best=$took; fi
done
echo "microseconds $best"
exit $code
'

# Arguments: number, address, port, attempts, timeout in seconds.
knock() {
  command -v bash >/dev/null 2>&1 || return 0
  code=0
  said=$(timeout "$5" bash -c "$by_bash" knock "$2" "$3" "$4" 2>&1 </dev/null) || code=$?
  printf 'knock\t%s\t%s\t%s\n' "$1" "$code" "$(printf %s "$said" | base64 -w0)"
}
