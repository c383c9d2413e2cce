# shellcheck shell=sh
# Runs $real with this member's endpoint and client certificate, unless the caller sets others.
: "${real?}" "${endpoint?}" "${ca?}" "${cert?}" "${key?}"

tls=${ETCDCTL_CACERT-}${ETCDCTL_CERT-}${ETCDCTL_KEY-}${ETCDCTL_INSECURE_TRANSPORT-}
where=${ETCDCTL_ENDPOINTS-}${ETCDCTL_DISCOVERY_SRV-}
if [ "${ETCDCTL_API-}" = 3 ]; then unset ETCDCTL_API; fi # long the default; etcdctl 3.6 warns about it
for word in "$@"; do
  case $word in
    --) break ;;
    --cacert | --cacert=* | --cert | --cert=* | --key | --key=*) tls=own ;;
    --insecure-transport | --insecure-transport=*) tls=own ;;
    --endpoints | --endpoints=* | --discovery-srv | --discovery-srv=* | -d | -d=*) where=own ;;
  esac
done
if [ -z "$where" ]; then set -- --endpoints="$endpoint" "$@"; fi
if [ -z "$tls" ]; then
  if [ -r "$key" ]; then
    set -- --cacert="$ca" --cert="$cert" --key="$key" "$@"
  else
    echo "etcdctl: $key can't be read by $(id -un): run it as root, or give --cacert, --cert and --key" >&2
  fi
fi
exec "$real" "$@"
