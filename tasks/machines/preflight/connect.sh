# shellcheck shell=sh
# Tests connections to other members. Prints one line for each: number, exit code, output (base64). Calls are appended
# by tasks/machines/preflight/connectivity.py. Without bash, it prints nothing.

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

# Sends a large message, and if that gets no answer, a small one. Exits with 3 if only the small one is answered. Each
# is one record of TLS, and one line: etcd reads all of it, and then answers with an error, with or without TLS.
# A record starts with its type and version, and then its length, here 9002 or 18, in two octal bytes.
# shellcheck disable=SC2016 # bash expands it
by_size='
send() { printf "\026\003\001$2%0$3d\r\n" 0 >&"$1"; }
is_answered() { read -r -n 1 -t "$2" -u "$1" _; [ $? -le 128 ]; }
exec 3<>"/dev/tcp/$1/$2" || exit 0
send 3 "\043\052" 9000
! is_answered 3 1 || exit 0
exec 4<>"/dev/tcp/$1/$2" || exit 0
send 4 "\000\022" 16
is_answered 4 1 || exit 0
is_answered 3 3 || exit 3
'

# Arguments: number, address, port. Prints a line if a port on which etcd listens gets no large packets.
send_large() {
  command -v bash >/dev/null 2>&1 || return 0
  code=0
  timeout 8 bash -c "$by_size" send "$2" "$3" >/dev/null 2>&1 </dev/null || code=$?
  [ "$code" != 3 ] || printf 'only_small\t%s\n' "$1"
}

# Arguments: number, address, port, attempts, timeout in seconds.
knock() {
  command -v bash >/dev/null 2>&1 || return 0
  code=0
  said=$(timeout "$5" bash -c "$by_bash" knock "$2" "$3" "$4" 2>&1 </dev/null) || code=$?
  printf 'knock\t%s\t%s\t%s\n' "$1" "$code" "$(printf %s "$said" | base64 -w0)"
  return "$code"
}
